"""Passes a node's outgoing messages through its links, and handles the messages of flow control."""

from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Protocol

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.flow.lanes import MAX_CONTROL_BYTES, UNLIMITED_KINDS, lane_of
from comity.node.runtime.flow.link import SLOW_NS, Link
from comity.node.runtime.flow.reassembly import ARRIVING_NS, Reassembly
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.flow import (
    KIND_MARK,
    KIND_MOVING,
    KIND_PART,
    KIND_RECEIPT,
    Mark,
    Moving,
    Part,
    Receipt,
    Serial,
)
from comity.node.runtime.outgoing_frames import ENVELOPE_OVERHEAD_BYTES, pack_frames
from comity.node.runtime.timers import TimerId, TimerQueue
from comity.node.runtime.turn import Envelope
from comity.replica import NEVER, Codec, NodeId

FLOW_KINDS = frozenset({KIND_PART, KIND_MARK, KIND_RECEIPT, KIND_MOVING})
MAX_MOVING_GROUPS = 4096
"""The number of groups whose last progress is remembered."""


class Node(Protocol):
    """The part of `NodeContext` that flow control uses."""

    now_ns: int
    incarnation: int
    on_fast_path: bool
    bounds: NodeLimits
    timers: TimerQueue
    frames: dict[NodeId, list[Envelope]]


class FlowControl:
    """The flow control of one node. Messages to a peer without a `Link` pass unchanged."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.links: dict[NodeId, Link] = {}
        """The open connections to peers that send receipts."""
        self.busy: set[NodeId] = set()
        """The peers whose links have queued messages, or must be drained in this turn."""
        self._incoming: defaultdict[NodeId, Reassembly] = defaultdict(Reassembly)
        self._moved_ns: dict[int, int] = {}
        self._announced_ns: dict[int, int] = {}
        self.progress_listeners: list[Callable[[int, int], None]] = []
        """Called with a group whose data has advanced, and the earliest arrival time of its request."""
        self._serials = 0
        self.dropped = 0
        """The number of messages that were dropped because a queue was full."""
        self._timer = node.timers.register(TimerId.FLOW_CONTROL, self._on_timer)

    # -- connections

    def open(self, peer: NodeId, codec_of: Callable[[int], Codec | None]) -> None:
        """Control a new connection to a peer. `codec_of` returns the codec of a group's protocol."""
        self.links[peer] = Link(
            self._node.now_ns,
            self._next_serial,
            partial(lane_of, codec_of=codec_of),
            self._node.bounds.forwarded_bytes,
        )

    def close(self, peer: NodeId) -> None:
        """Drop what is queued for a peer, because the connection has closed."""
        self.links.pop(peer, None)
        self.busy.discard(peer)
        if not self._node.frames.get(peer):
            self._node.frames.pop(peer, None)

    def forget_incoming(self, peer: NodeId) -> None:
        """Drop a peer's incomplete messages, because its connection to this node has closed."""
        self._incoming.pop(peer, None)

    def _next_serial(self) -> Serial:
        self._serials += 1
        return self._node.incarnation, self._serials

    # -- sending

    def frames(self, queued: dict[NodeId, list[Envelope]]) -> list[tuple[int, list[Envelope]]]:
        """Take a turn's messages, and return the frames to send now."""
        node, drained = self._node, []
        for peer, envelopes in queued.items():
            size = 0
            for _, kind, body in envelopes:
                if len(body) > MAX_CONTROL_BYTES or kind in UNLIMITED_KINDS:
                    size += len(body) + ENVELOPE_OVERHEAD_BYTES
            if peer in self.busy or (
                size and (link := self.links.get(peer)) and not link.admit_all(node.now_ns, size)
            ):
                drained.append(peer)
        if not drained:
            return pack_frames(queued, node.bounds.frame_bytes)
        frames = []
        for peer, envelopes in queued.items():
            for batch in filter(None, self._schedule(peer, envelopes) if peer in drained else [envelopes]):
                frames += pack_frames({peer: batch}, node.bounds.frame_bytes)
        return frames

    def _schedule(self, peer: NodeId, envelopes: list[Envelope]) -> list[list[Envelope]]:
        """Pass messages through the queues of a link, and return what it sends now."""
        link, now_ns = self.links[peer], self._node.now_ns
        admitted = [each for each in envelopes if link.admit(now_ns, each)]
        batches = link.drain(now_ns)
        if batches and len(batches[0]) == 1:  # A lone mark needs no frame of its own.
            admitted += batches.pop(0)
        if link.waiting or link.probe_ns < self._timer.deadline_ns:
            self._node.on_fast_path = False
        self._timer.advance(link.probe_ns)
        self.dropped, link.dropped = self.dropped + link.dropped, 0
        if link.waiting:
            self.busy.add(peer)
        else:
            self.busy.discard(peer)
        return [admitted, *batches]

    def reserve(self, peers: Sequence[NodeId], size: int) -> list[NodeId]:
        """Count a message that the fast path sends. Return the peers for which it must go to `frames`."""
        links, now_ns, size = self.links, self._node.now_ns, size + ENVELOPE_OVERHEAD_BYTES
        return [peer for peer in peers if peer in links and not links[peer].admit_all(now_ns, size)]

    def _outbox(self, peer: NodeId) -> list[Envelope]:
        return self._node.frames.setdefault(peer, [])

    def _drain_soon(self, peer: NodeId) -> None:
        self._outbox(peer)
        self.busy.add(peer)

    def _on_timer(self) -> None:
        self._timer.set(NEVER)
        for peer, link in self.links.items():
            if link.probe_ns <= self._node.now_ns:
                self._drain_soon(peer)
            else:
                self._timer.advance(link.probe_ns)

    # -- receiving

    def receive(self, peer: NodeId, group: int, kind: int, body: bytes | memoryview) -> Envelope | None:
        """Handle a message of one of the `FLOW_KINDS`, and return the message that it completes, if any.

        Raises `msgspec.DecodeError` if it is malformed.
        """
        now_ns = self._node.now_ns
        if kind == KIND_PART:
            part = messages.decode(Part, body)
            whole = self._incoming[peer].add(now_ns, group, part)
            return None if whole is None or part.kind in FLOW_KINDS else (group, part.kind, whole)
        if kind == KIND_MARK:
            receipt = Receipt(messages.decode(Mark, body).serial, now_ns)
            self._outbox(peer).append((0, KIND_RECEIPT, messages.encode(receipt)))
        elif kind == KIND_MOVING:
            self._on_moved(group, messages.decode(Moving, body).age_ns)
        elif link := self.links.get(peer):
            for moved, age_ns in link.on_receipt(now_ns, messages.decode(Receipt, body)).items():
                self._on_moved(moved, age_ns)
                self._announce(moved, age_ns)
            if link.waiting:
                self._drain_soon(peer)
        return None

    def _on_moved(self, group: int, age_ns: int) -> None:
        self._node.on_fast_path = False
        if len(self._moved_ns) >= MAX_MOVING_GROUPS:
            self._moved_ns, self._announced_ns = {}, {}
        self._moved_ns[group] = self._node.now_ns
        for listener in self.progress_listeners:
            listener(group, self._node.now_ns - age_ns)

    def _announce(self, group: int, age_ns: int) -> None:
        """Report progress to all peers, because the client that waits may be on any node."""
        if self._node.now_ns - self._announced_ns.get(group, 0) >= SLOW_NS:
            self._announced_ns[group] = self._node.now_ns
            for peer in self.links:
                self._outbox(peer).append((group, KIND_MOVING, messages.encode(Moving(age_ns))))

    # -- queries

    def in_transit(self, peer: NodeId, group: int, kind: int, sent_ns: int) -> bool:
        """Return whether a message from `sent_ns`, or its answer, may still be under way on a healthy
        connection. It must then not be sent again. The caller asks again later.
        """
        link, now_ns = self.links.get(peer), self._node.now_ns
        if link is not None and link.in_transit(now_ns, (group, kind), sent_ns):
            self._drain_soon(peer)
            return True
        return self.is_arriving(peer, group, kind)

    def is_arriving(self, peer: NodeId, group: int, kind: int) -> bool:
        """Return whether a large message from a peer is partly here, and advancing."""
        return peer in self._incoming and self._incoming[peer].is_arriving(self._node.now_ns, (group, kind))

    def has_queued(self, peer: NodeId, kinds: Container[int], until_ns: int = NEVER) -> bool:
        """Return whether a message of these kinds, from `until_ns` or earlier, still waits to be sent."""
        waiting = self.links[peer].waiting if peer in self.links else {}
        return any(
            kind in kinds and stream.queue[0].queued_ns <= until_ns for (_, kind), stream in waiting.items()
        )

    def has_queued_client_data(self) -> bool:
        """Return whether publications, proxied requests or replies wait to be sent. They are never resent."""
        return any(self.has_queued(peer, UNLIMITED_KINDS) for peer in self.busy)

    def longest_link(self) -> tuple[int, int]:
        """Return the round trip in nanoseconds, and the window in bytes, of the longest measured link."""
        windows = [link.window for link in self.links.values()]
        return max([(window.round_trip_ns, window.size_bytes) for window in windows], default=(0, 0))

    def distance_ns(self) -> int:
        """Return the largest `Window.distance_ns` that has been measured, or else `NEVER`."""
        return max({link.window.distance_ns for link in self.links.values()} - {NEVER}, default=NEVER)

    def is_moving(self, group: int) -> bool:
        """Return whether a group's client data has just advanced on any link that delays it."""
        return group in self._moved_ns and self._node.now_ns - self._moved_ns[group] < ARRIVING_NS
