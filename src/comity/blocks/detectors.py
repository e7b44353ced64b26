"""Timeout, heartbeat, phi accrual and SWIM failure detectors. All are thread-safe.

Node IDs are returned as given, and `clock` returns a monotonic time in seconds. `FailureDetector` only
listens. The others run on each node of a group, and the caller carries their messages: `node` is the
detector's own ID, `members` are the IDs of the group, and `seed` varies the random choices, which otherwise
follow from `node`.
"""

import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import msgspec
from xxhash import xxh3_64_intdigest

from comity import detectors
from comity.blocks._arguments import (
    MAX_INTEGER,
    clock_function,
    collection,
    duration_ns,
    in_seconds,
    integer,
    number,
)
from comity.blocks._lock import CopyableLock
from comity.blocks._node_ids import NodeId, node_key, reject_single_address
from comity.blocks._subclasses import Subclassable
from comity.detectors import Status
from comity.detectors.beats import BeatDetector
from comity.detectors.messages import MAX_INCARNATION
from comity.replica import SeededRng, Send
from comity.units import MILLISECOND_NS, SECOND_NS

__all__ = ["FailureDetector", "HeartbeatDetector", "PhiAccrualDetector", "Status", "SwimDetector"]


class _Verdicts:
    """Derives every answer from the suspicion, so that the answers agree."""

    def suspicion(self, member: NodeId) -> float:
        """Return a level that grows with silence: below 1 is alive, from 1 suspect, and 2 dead."""
        raise NotImplementedError

    def status(self, member: NodeId) -> Status:
        """Return whether a node is alive, suspect or dead. An unknown node is dead."""
        return Status(int(self.suspicion(member)))

    def is_alive(self, node_id: NodeId) -> bool:
        """Return False if a node is dead or unknown. A node that is only suspect is still alive."""
        return self.status(node_id) is not Status.DEAD

    def check_node(self, node_id: NodeId) -> bool:
        """Return `is_alive(node_id)`."""
        return self.is_alive(node_id)


class FailureDetector(_Verdicts):
    """Declares a node dead after `timeout_s` without a heartbeat, and suspects it after half of that.

    It learns of a node from its first heartbeat. `timeout` is another name for `timeout_s`, which is 5 by
    default.
    """

    def __init__(
        self,
        timeout_s: float | timedelta | None = None,
        *,
        timeout: float | timedelta | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if timeout is not None and timeout_s is not None:
            raise TypeError("pass timeout_s or timeout, not both")
        seconds = timeout if timeout_s is None else timeout_s
        self._timeout_ns = duration_ns("timeout_s", 5 if seconds is None else in_seconds(seconds))
        self._clock, self._lock = clock_function(clock), CopyableLock()
        self._heartbeats: dict[int | str, tuple[NodeId, int]] = {}
        """Each node's ID as the caller last gave it, and the time of its last heartbeat."""

    @property
    def members(self) -> tuple[Any, ...]:
        """The nodes that have sent a heartbeat, including dead ones."""
        with self._lock:
            return tuple(node for node, _ in self._heartbeats.values())

    def receive_heartbeat(self, node_id: NodeId) -> None:
        """Record that a node is alive now. Any message counts, such as a reply to a request."""
        with self._lock:
            self._heartbeats[node_key("node_id", node_id)] = node_id, _now_ns(self._clock)

    def forget(self, node_id: NodeId) -> None:
        """Remove a node that has left, if it is known."""
        with self._lock:
            self._heartbeats.pop(node_key("node_id", node_id), None)

    def suspicion(self, member: NodeId) -> float:
        """Return a level that grows with silence: below 1 is alive, from 1 suspect, and 2 dead."""
        last = self._heartbeats.get(node_key("a node ID", member))
        if last is None:
            return 2.0
        return min(2.0, 2 * max(0, _now_ns(self._clock) - last[1]) / self._timeout_ns)

    def __repr__(self) -> str:
        return f"<FailureDetector timeout_s={self._timeout_ns / SECOND_NS} {_summary(self, self.members)}>"


def _now_ns(clock: Callable[[], float]) -> int:
    return round(clock() * SECOND_NS)


def _summary(detector: _Verdicts, members: Iterable[NodeId]) -> str:
    statuses = [detector.status(member) for member in members]
    return " ".join(f"{status.name.lower()}={statuses.count(status)}" for status in Status)


def _wire_id(name: str, node: object) -> int:
    """Return the positive integer that stands for a node in messages, which is the same in every process."""
    key = node_key(name, node)
    if isinstance(key, int) and 1 <= key <= MAX_INTEGER:
        return key
    return 1 << 61 | xxh3_64_intdigest(f"{key}".encode()) >> 3


def _by_wire_id[Node: NodeId](members: Iterable[Node]) -> dict[int, Node]:
    reject_single_address("members", members)
    return {_wire_id("a member", member): member for member in collection("members", members)}


def _incarnation(given: int | None) -> int:
    """Return a number that grows with each restart, so that peers do not take new heartbeats for old ones."""
    if given is None:
        return time.time_ns() // MILLISECOND_NS
    return integer("incarnation", given, 0, MAX_INCARNATION)


class _GroupDetector[Node: NodeId](_Verdicts, Subclassable):
    _detector: detectors.Detector

    def __init__(self, node: Node, members: Iterable[Node], clock: Callable[[], float]) -> None:
        self._node, self._members = node, _by_wire_id(members)
        self._clock, self._lock = clock_function(clock), CopyableLock()
        self._unsent: list[Send] = []

    def _identity(self, seed: int | None) -> tuple[int, list[int], SeededRng]:
        node = _wire_id("node", self._node)
        offset = 0 if seed is None else integer("seed", seed, -(1 << 63), (1 << 64) - 1) << 64
        return node, list(self._members), SeededRng(node + offset, "detector")

    def _start(self, detector: detectors.Detector) -> None:
        self._detector = detector
        detector.start(_now_ns(self._clock))

    @property
    def members(self) -> tuple[Node, ...]:
        """The members of the group, including dead ones."""
        return tuple(self._members.values())

    def poll(self) -> list[tuple[Node, bytes]]:
        """Process timeouts, and return the (member, message) pairs to send.

        Call this at least ten times per interval.
        """
        with self._lock:
            self._run_timers(_now_ns(self._clock))
            sends, self._unsent = self._unsent, []
            return [
                (self._members[each.peer], detectors.CODEC.encode(each.message))
                for each in sends
                if each.peer in self._members
            ]

    def _run_timers(self, now_ns: int) -> None:
        self._detector.on_timer(now_ns)
        # Only heartbeats are ever left unsent, and newer ones replace them.
        self._unsent = self._detector.drain(now_ns).send or self._unsent

    def receive(self, sender: Node, message: bytes) -> None:
        """Process a message from another detector's `poll`. Raises `ValueError` if it is malformed."""
        wire_id = _wire_id("sender", sender)
        try:
            decoded = detectors.CODEC.decode(message)
        except msgspec.DecodeError as error:
            raise ValueError(f"the message is malformed: {error}") from None
        with self._lock:
            self._detector.receive(_now_ns(self._clock), wire_id, decoded)

    def suspicion(self, member: NodeId) -> float:
        """Return a level that grows with silence: below 1 is alive, from 1 suspect, and 2 dead."""
        with self._lock:
            return self._detector.level(_now_ns(self._clock), _wire_id("member", member))

    def set_members(self, members: Iterable[Node]) -> None:
        """Change the group, which has at most 2,000 other members. A new member starts as alive."""
        wanted = _by_wire_id(members)
        others = len(wanted.keys() - {self._detector.node})
        integer("the number of other members", others, 0, detectors.SwimOptions().max_members)
        with self._lock:
            self._detector.set_members(_now_ns(self._clock), wanted)
            self._members = wanted

    def __repr__(self) -> str:
        return f"<{type(self).__name__} node={self._node!r} {_summary(self, self._members.values())}>"


class _BeatDetector[Node: NodeId](_GroupDetector[Node]):
    _detector: BeatDetector

    def receive_heartbeat(self, node_id: Node) -> None:
        """Record a heartbeat from a source of your own, which needs no `poll`. A non-member is ignored."""
        wire_id = _wire_id("node_id", node_id)
        with self._lock:
            now_ns = _now_ns(self._clock)
            self._run_timers(now_ns)
            if wire_id in self._members and wire_id != self._detector.node:
                self._detector.on_heartbeat(now_ns, wire_id)


class HeartbeatDetector[Node: NodeId = int](_BeatDetector[Node]):
    """Declares a member dead after `timeout_s` without a heartbeat, and suspects it after half of that.

    `incarnation` must grow with each restart of the node. It defaults to the system time in milliseconds.
    """

    def __init__(
        self,
        node: Node,
        members: Iterable[Node],
        *,
        interval_s: float | timedelta = 1.0,
        timeout_s: float | timedelta = 5.0,
        clock: Callable[[], float] = time.monotonic,
        seed: int | None = None,
        incarnation: int | None = None,
    ) -> None:
        super().__init__(node, members, clock)
        interval_ns = duration_ns("interval_s", in_seconds(interval_s))
        dead_ns = duration_ns("timeout_s", in_seconds(timeout_s))
        if dead_ns // 2 <= interval_ns:
            raise ValueError(f"timeout_s ({timeout_s}) must be more than twice interval_s ({interval_s})")
        options = detectors.HeartbeatOptions(
            interval_ns=interval_ns, suspect_ns=dead_ns // 2, dead_ns=dead_ns
        )
        self._start(
            detectors.HeartbeatDetector(*self._identity(seed), options, incarnation=_incarnation(incarnation))
        )


class PhiAccrualDetector[Node: NodeId = int](_BeatDetector[Node]):
    """Adapts its timeouts to the observed heartbeats (Hayashibara and others 2004).

    `suspect` and `dead` are thresholds of phi. A heartbeat reaches phi 3 by chance once in 10**3 times.
    `incarnation` must grow with each restart of the node. It defaults to the system time in milliseconds.
    """

    def __init__(
        self,
        node: Node,
        members: Iterable[Node],
        *,
        interval_s: float | timedelta = 1.0,
        suspect: float = 3.0,
        dead: float = 8.0,
        clock: Callable[[], float] = time.monotonic,
        seed: int | None = None,
        incarnation: int | None = None,
    ) -> None:
        super().__init__(node, members, clock)
        interval_ns = duration_ns("interval_s", in_seconds(interval_s))
        options = detectors.PhiOptions(
            interval_ns=interval_ns,
            min_std_ns=interval_ns // 4,
            suspect=number("suspect", suspect),
            dead=number("dead", dead),
        )
        self._start(
            detectors.PhiDetector(*self._identity(seed), options, incarnation=_incarnation(incarnation))
        )


class SwimDetector[Node: NodeId = int](_GroupDetector[Node]):
    """Probes one member per interval and gossips the results (Das and others 2002), with Lifeguard.

    A status changes only in `poll` and `receive`.
    """

    def __init__(
        self,
        node: Node,
        members: Iterable[Node],
        *,
        interval_s: float | timedelta = 1.0,
        clock: Callable[[], float] = time.monotonic,
        seed: int | None = None,
    ) -> None:
        super().__init__(node, members, clock)
        interval_ns = duration_ns("interval_s", in_seconds(interval_s))
        options = detectors.SwimOptions(interval_ns=interval_ns, timeout_ns=interval_ns // 2)
        self._start(detectors.Swim(*self._identity(seed), options))
