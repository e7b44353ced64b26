"""One node of a quorum keyspace: its views, fencing and timers. README.md maps each rule to its method."""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import reduce
from typing import Any

import msgspec

from comity.protocols.quorum.anti_entropy import AntiEntropy
from comity.protocols.quorum.arithmetic import quorum_promise
from comity.protocols.quorum.coordinator import Coordinator
from comity.protocols.quorum.handoff import Handoff
from comity.protocols.quorum.hints import Hints
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import MAX_ITEMS, Ping, Pong, Stale, Turn
from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.replica import Replica
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.protocols.quorum.versions import EMPTY_COPY, Siblings, decode_copy, encode_copy
from comity.replica import (
    Cells,
    CoreContext,
    Effects,
    KeyOperation,
    NodeId,
    Refused,
    RegisterSemantics,
    RequestId,
    Unknown,
    UnusableRecord,
    View,
)
from comity.replica.registers import Handler, RegisterCore

VIEW_KEY = b"q-view"
"""The storage key of the adopted view."""


class QuorumCore(RegisterCore):
    """One replica of a quorum keyspace. Serves its local copies and coordinates its clients' operations.

    The constructor raises `UnusableRecord` if the stored state cannot be decoded.
    """

    protocol = "quorum"
    empty_context = encode_copy(EMPTY_COPY)

    def __init__(
        self, context: CoreContext, options: QuorumOptions, cells: Cells, semantics: RegisterSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options = options
        self.placement = Placement(self.recovered_view(), options.n, options.r, options.w)
        self.timestamps = TimestampAllocator(context.wall_ms, self.disk)
        self.copies = LocalStore(self.node, options, self.disk, self.placement, self.timestamps, self.report)
        """This replica's store of versioned values."""
        self.outbox = MessageOutbox(self.effects, self.placement, self.timestamps, options.sync_bytes)
        self.hints = Hints(self.copies)
        self.handoff = Handoff(self.copies, self.hints, self.outbox)
        self.anti_entropy = AntiEntropy(context.stream("quorum rounds"), self.handoff, context.in_transit)
        self.replica = Replica(self.handoff)
        self.coordinator = Coordinator(self.replica, semantics, context.in_transit)
        self.keeps_siblings = self.coordinator.lanes is not None
        self.last_turn_ns = 0
        self.handlers: dict[type, Handler] = {
            Turn: self.on_turn,
            Ping: self.on_ping,
            Pong: self.on_pong,
            **self.anti_entropy.handlers,
        }

    # -- lifecycle

    def recovered_view(self) -> View:
        """Return the newer of the persisted and the given view, so that fencing survives a crash."""
        stored = self.disk.recovered(VIEW_KEY, msgspec.msgpack.Decoder(View).decode, self.context.view)
        return max(self.context.view, stored, key=lambda view: view.epoch)

    def start(self, now_ns: int) -> None:
        """Start finding hints and building the Merkle trees, and schedule the first anti-entropy round."""
        self.report.remember("start", now_ns, self.placement.view)
        self.timestamps.begin_numbering()
        if self.hints.is_searching:
            self.hints.search_step(now_ns)
        self.copies.begin_building_trees(now_ns)
        self.anti_entropy.check_settled(now_ns)
        self.anti_entropy.schedule_round(now_ns)
        self.handoff.arm_heartbeat(now_ns)

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a newer view, and restart the pending phases with its quorums.

        The view is durable before any response is sent under it, because responses wait for fsync.
        """
        if view.epoch <= self.placement.view.epoch:
            return
        self.report.remember("view", now_ns, view)
        self.disk.put(VIEW_KEY, msgspec.msgpack.encode(view))
        self.placement.adopt(view)
        self.anti_entropy.on_view_change()
        self.handoff.on_view_change()
        self.copies.begin_building_trees(now_ns)
        self.anti_entropy.check_settled(now_ns)
        self.coordinator.on_view_change(now_ns)
        self.anti_entropy.schedule_round(now_ns)
        self.handoff.arm_heartbeat(now_ns)
        self.hear_early(now_ns, view.epoch)

    def wake(self, now_ns: int) -> None:
        """Run the timers that have expired."""
        if now_ns >= self.copies.build_deadline_ns:
            self.copies.build_trees_step(now_ns)
            self.anti_entropy.check_settled(now_ns)
            self.handoff.arm_heartbeat(now_ns)
        if now_ns >= self.hints.search_deadline_ns:
            self.hints.search_step(now_ns)
            self.handoff.arm_heartbeat(now_ns)
        for pending in self.coordinator.phases.overdue(now_ns):
            self.coordinator.retransmit(now_ns, pending)
        if now_ns >= self.handoff.heartbeat_deadline_ns:
            self.handoff.heartbeat(now_ns)
        if now_ns >= self.anti_entropy.retry_ns:
            self.anti_entropy.retry(now_ns)
        if now_ns >= self.anti_entropy.next_round_ns:
            self.anti_entropy.begin_round(now_ns)
        if now_ns >= self.copies.collect_deadline_ns:
            self.copies.collect_tombstones(now_ns, self.anti_entropy.synced_since)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest timer deadline of any component."""
        copies, rounds = self.copies, self.anti_entropy
        return min(
            copies.build_deadline_ns,
            self.hints.search_deadline_ns,
            self.coordinator.phases.deadline_ns,
            self.handoff.heartbeat_deadline_ns,
            rounds.retry_ns,
            rounds.next_round_ns,
            copies.collect_deadline_ns,
        )

    def take(self, now_ns: int) -> Effects:
        """End the turn: flush the outbox, close the write batch and return the effects."""
        self.last_turn_ns = now_ns
        self.coordinator.deliver_local_replies(now_ns)
        if self.outbox.batches:
            self.outbox.flush()
        self.disk.close_turn()
        return super().take(now_ns)

    @property
    def busy(self) -> bool:
        """Whether this replica has buffered writes, messages or replies, and so needs its turn ended."""
        if self.disk.dirty or self.outbox.batches or self.effects:
            return True
        own = self.coordinator.local_replies
        return bool(own) and self.coordinator.is_turn_durable(own[0][0])

    def persisted(self, now_ns: int, writes: int) -> None:
        """Record that the first `writes` write batches (one per turn) are durable, and count this node's own
        responses that waited for them.
        """
        self.disk.persisted(writes)
        self.coordinator.deliver_local_replies(now_ns)

    # -- peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Dispatch a peer message of the current view. Buffer one of a newer view, and reject one of an older
        view.
        """
        handler = self.handlers.get(type(message))
        epoch = self.placement.view.epoch
        if sender == self.node or sender < 1:
            self.report.drop(sender, message, "impossible sender")
        elif type(message) is Stale:
            self.report.remember("stale", now_ns, sender, message.epoch)
            self.report.count("told_of_a_later_view")
        elif handler is None:
            self.report.drop(sender, message, "not a message of quorum")
        elif not self.is_fenced(message.epoch):
            self.handoff.on_contact(now_ns, sender)
            handler(now_ns, sender, message)
            if self.anti_entropy.settled < epoch:
                self.anti_entropy.check_settled(now_ns)
        elif message.epoch > epoch:
            self.report.count("too_new")
            self.early.keep(sender, message)
        else:
            self.report.drop(sender, message, "an older view")
            self.outbox.send(sender, Stale(epoch))

    def is_fenced(self, epoch: int) -> bool:
        """Return True if `epoch` is not the current view's.

        Quorums of different views need not overlap, so the epoch is a fencing token (Vertical Paxos).
        """
        return epoch != self.placement.view.epoch

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Suspect a disconnected peer, so that it is pinged and sloppy quorums use a fallback node
        at once.
        """
        if peer in self.placement.view.everyone():
            self.handoff.suspect(now_ns, peer)

    def on_ping(self, now_ns: int, sender: NodeId, ping: Ping) -> None:
        self.outbox.send(sender, Pong(ping.epoch))

    def on_pong(self, now_ns: int, sender: NodeId, pong: Pong) -> None:
        """Do nothing: any message from a peer clears its suspicion on receipt."""

    def on_turn(self, now_ns: int, sender: NodeId, turn: Turn) -> None:
        """Handle a peer's batch of acknowledgements, query responses, stores and queries."""
        if max(len(turn.asks), len(turn.stores), len(turn.answers), len(turn.stored)) > MAX_ITEMS:
            self.report.drop(sender, turn, "too many items")
            return
        for number in turn.stored:
            # Handoffs and phases draw their numbers from one sequence, so the number tells them apart.
            if number in self.handoff.inflight_copies:
                self.handoff.on_acknowledged(now_ns, sender, number)
            elif number in self.coordinator.phases.by_number:
                self.coordinator.on_stored(now_ns, sender, number)
        for answer in turn.answers:
            self.coordinator.on_answer(now_ns, sender, answer.number, answer.cell)
        self.replica.serve(now_ns, sender, turn)

    # -- clients

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Start coordinating a client operation, or reject it."""
        self.coordinator.execute(now_ns, request, operation)

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """Time out a request, and return its outcome."""
        return self.coordinator.abandon(request)

    # -- introspection

    @property
    def current(self) -> View:
        """The current view."""
        return self.placement.view

    @property
    def settled(self) -> int:
        """Highest view epoch for which this replica has finished rebalancing."""
        return self.anti_entropy.settled

    def client_value(self, cell: bytes) -> bytes | None:
        """Decode a stored copy and return its newest value, or None for a tombstone."""
        try:
            return decode_copy(cell).value
        except msgspec.DecodeError as error:
            raise UnusableRecord(f"a durable copy cannot be read: {error}") from None

    @property
    def listable(self) -> bool:
        """Whether this replica's keys may be listed. Always true, since newer tags override
        outdated copies.
        """
        return True

    def version(self, cell: bytes) -> tuple[int, int]:
        """Return the highest tag of a stored copy."""
        return decode_copy(cell).tag

    def is_read_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Whether these nodes intersect every write quorum of every key, in each membership. A sloppy
        write quorum may have a single replica.
        """
        sizes = self.placement.memberships
        return bool(sizes) and all(
            sum(node not in nodes for node in members) < (1 if self.options.sloppy else quorums.w)
            for members, quorums in sizes
        )

    def values(self, cell: bytes) -> list[bytes]:
        """Return the sibling values of a stored copy, without tombstones."""
        return [values[0] for _, _, values in decode_copy(cell).entries if values and values[0]]

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Drop the expired parts of the local values of `key`. `remainder` maps a value to its unexpired
        part, or to None.
        """
        self.copies.drop_expired(now_ns, key, remainder)

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """Merge two session tokens by keeping the later timestamp."""
        return max(first, second)

    def siblings(self, key: bytes) -> tuple[tuple[bytes, ...], Any]:
        """Return the local concurrent values of `key`, newest first, and their causal context."""
        copy = self.copies.get(key)
        return tuple(value for value in copy.values if value is not None), copy.context()

    def merged_values(self, cells: Iterable[bytes | None]) -> tuple[bytes | None, ...]:
        """Merge stored copies of a key, and return the values that remain, newest first."""
        return reduce(self.copies.merge, map(decode_copy, cells), EMPTY_COPY).values

    def flaw(self) -> str:
        """Describe a violated invariant of this replica or its components, or return "" if all hold."""
        parts = (self.coordinator, self.timestamps, self.hints, self.handoff, self.anti_entropy, self.copies)
        return next((flaw for part in parts if (flaw := part.find_violation())), "")

    def deep_check(self) -> None:
        """Check the invariants, then scan the store to verify the Merkle trees and in-memory indexes."""
        self.check()
        if violation := self.copies.find_storage_violation() or self.hints.find_storage_violation():
            raise self.report.broken(violation)

    def status(self) -> Mapping[str, Any]:
        """Return the replica's state and counters for status output and the dashboard."""
        view, options, resolver = self.placement.view, self.options, self.copies.resolver
        now_ns, current = self.last_turn_ns, self.anti_entropy.current_round
        status: dict[str, Any] = {
            "role": "replica" if self.node in self.placement.nodes else "outside",
            "term": view.epoch,
            "epoch": view.epoch,
            "leader": 0,
            "settled": self.settled,
            "nodes": list(view.nodes),
            "outgoing": list(view.outgoing),
            "pending": len(self.coordinator.phases.pending),
            "suspected": sorted(self.handoff.suspected),
            "hints": self.hints.count,
            "searching_for_hints": self.hints.is_searching,
            "hint_bytes": self.hints.size_bytes,
            "strays": len(self.copies.stray_keys),
            "tombstones": len(self.copies.tombstones),
            "round_with": current.peer if current is not None else 0,
            "trees_built": self.copies.trees_built,
            "synced_ns_ago": {
                str(node): now_ns - at for node, at in sorted(self.anti_entropy.synced_ns.items())
            },
            "staleness_ns": self.anti_entropy.staleness_ns(now_ns),
            "siblings_dropped": resolver.dropped_sibling_count if isinstance(resolver, Siblings) else 0,
            "counts": dict(sorted(self.report.counts.items())),
            "dropped": dict(sorted(self.report.dropped.items())),
        }
        for nodes, quorums in self.placement.memberships[:1]:
            n, r, w = quorums.n, quorums.r, quorums.w
            status["quorums"] = {"n": n, "r": r, "w": w, "of": len(nodes)}
            status["promise"] = quorum_promise(n, r, w, options.sloppy, options.conflicts).level
        return status
