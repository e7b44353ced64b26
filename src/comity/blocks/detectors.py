"""Heartbeat, phi accrual and SWIM failure detectors. The caller carries their messages.

Each node has one detector. `node` is its own ID, and `members` are the IDs of the group, all positive
integers. `clock` returns a monotonic time in seconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

import msgspec

from comity import detectors
from comity.blocks._arguments import duration_ns, integer
from comity.detectors import Status
from comity.replica import SeededRng
from comity.units import MILLISECOND_NS, SECOND_NS

__all__ = ["HeartbeatDetector", "PhiAccrualDetector", "Status", "SwimDetector"]


def _identity(node: int, members: Iterable[int]) -> tuple[int, list[int], SeededRng]:
    return integer("node", node), _member_ids(members), SeededRng(node, "detector")


def _member_ids(members: Iterable[int]) -> list[int]:
    return [integer("a member", member) for member in members]


def _incarnation() -> int:
    """Return a number that grows with each restart, so that peers do not take new heartbeats for old ones."""
    return time.time_ns() // MILLISECOND_NS


class _ClockedDetector:
    def __init__(self, detector: detectors.Detector, clock: Callable[[], float]) -> None:
        self._detector, self._clock = detector, clock
        detector.start(self._now_ns())

    def poll(self) -> list[tuple[int, bytes]]:
        """Process timeouts, and return the (member, message) pairs to send.

        Call this at least ten times per interval.
        """
        now_ns = self._now_ns()
        self._detector.on_timer(now_ns)
        return [
            (each.peer, detectors.CODEC.encode(each.message)) for each in self._detector.drain(now_ns).send
        ]

    def receive(self, sender: int, message: bytes) -> None:
        """Process a message from another detector's `poll`. Raises `ValueError` if it is malformed."""
        try:
            decoded = detectors.CODEC.decode(message)
        except msgspec.DecodeError as error:
            raise ValueError(f"the message is malformed: {error}") from None
        self._detector.receive(self._now_ns(), integer("sender", sender), decoded)

    def status(self, member: int) -> Status:
        """Return a member's status as of the last `poll` or `receive`. An unknown member is dead."""
        return self._detector.state(integer("member", member))

    def suspicion(self, member: int) -> float:
        """Return a level that grows with silence: below 1 is alive, from 1 suspect, and from 2 dead."""
        return self._detector.level(self._now_ns(), integer("member", member))

    def set_members(self, members: Iterable[int]) -> None:
        """Change the group. A new member starts as alive."""
        self._detector.set_members(self._now_ns(), _member_ids(members))

    def _now_ns(self) -> int:
        return round(self._clock() * SECOND_NS)


class HeartbeatDetector(_ClockedDetector):
    """Declares a member dead after `timeout_s` without a heartbeat, and suspects it after half of that."""

    def __init__(
        self,
        node: int,
        members: Iterable[int],
        *,
        interval_s: float = 1.0,
        timeout_s: float = 5.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        interval_ns, dead_ns = duration_ns("interval_s", interval_s), duration_ns("timeout_s", timeout_s)
        if dead_ns // 2 <= interval_ns:
            raise ValueError(f"timeout_s ({timeout_s}) must be more than twice interval_s ({interval_s})")
        options = detectors.HeartbeatOptions(
            interval_ns=interval_ns, suspect_ns=dead_ns // 2, dead_ns=dead_ns
        )
        detector = detectors.HeartbeatDetector(*_identity(node, members), options, incarnation=_incarnation())
        super().__init__(detector, clock)


class PhiAccrualDetector(_ClockedDetector):
    """Adapts its timeouts to the observed heartbeats (Hayashibara and others 2004).

    `suspect` and `dead` are thresholds of phi. A heartbeat reaches phi 3 by chance once in 10**3 times.
    """

    def __init__(
        self,
        node: int,
        members: Iterable[int],
        *,
        interval_s: float = 1.0,
        suspect: float = 3.0,
        dead: float = 8.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        interval_ns = duration_ns("interval_s", interval_s)
        options = detectors.PhiOptions(
            interval_ns=interval_ns, min_std_ns=interval_ns // 4, suspect=suspect, dead=dead
        )
        detector = detectors.PhiDetector(*_identity(node, members), options, incarnation=_incarnation())
        super().__init__(detector, clock)


class SwimDetector(_ClockedDetector):
    """Probes one member per interval and gossips the results (Das and others 2002), with Lifeguard."""

    def __init__(
        self,
        node: int,
        members: Iterable[int],
        *,
        interval_s: float = 1.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        interval_ns = duration_ns("interval_s", interval_s)
        options = detectors.SwimOptions(interval_ns=interval_ns, timeout_ns=interval_ns // 2)
        super().__init__(detectors.Swim(*_identity(node, members), options), clock)
