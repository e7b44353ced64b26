"""Hybrid times that this node never gives out twice, over restarts too.

Kulkarni and others, "Logical Physical Clocks", OPODIS 2014 (`clocks.HybridTime`). A clock that goes back
while the node is down would repeat times, and two writes would share a tag. So times are taken below a
ceiling that is durable before any of them leaves the node, and the next life starts above it.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.clocks.hybrid import TICK_NS
from comity.replica import within_reach
from comity.replica.registers import DurabilityTracker

RESERVE_NS = 1_000_000_000
MILLISECOND_NS = 1_000_000
CLOCKS_APART_NS = 7 * 86_400 * 1_000_000_000
"""A week: clocks set to another time zone, or day, are closer, and keep nobody from writing."""
CLOCK_CELL = b"q-clock"


class TimestampAllocator:
    """A hybrid clock with a durable ceiling."""

    def __init__(self, wall_ms: Callable[[], int], disk: DurabilityTracker) -> None:
        self.wall_ms = wall_ms
        self.disk = disk
        self.ceiling = self.recovered()
        self.ceiling_turn = 0
        """The turn that makes the ceiling durable."""
        self.last = self.ceiling
        self.shown = self.ceiling
        """The latest time that this node's own clock has shown, nearly; others' times do not move it."""
        self.number = 0
        """The number of the latest phase, round or handover. No two of this node share one, in any of its
        lives."""

    def recovered(self) -> int:
        """Below it an earlier life of this node gave out times."""
        return int.from_bytes(self.disk.cells.get(CLOCK_CELL) or b"", "big")

    def next(self, after: int = 0) -> int:
        """A time higher than `after`, than all given out before and, unless the clock is behind, of now."""
        # As `HybridTime.tick`, of packed times: a counter that is full carries into the wall part.
        stamp = max(self.last, after) + 1
        wall_ns = max(0, self.wall_ms()) * MILLISECOND_NS & -TICK_NS
        self.shown = max(self.shown, wall_ns)
        stamp = max(stamp, wall_ns)
        self.last = stamp
        if stamp >= self.ceiling:
            self.ceiling = stamp + RESERVE_NS
            self.disk.put(CLOCK_CELL, self.ceiling.to_bytes(8, "big"))
            self.ceiling_turn = self.disk.turn
        return stamp

    def begin_numbering(self) -> None:
        """Numbers begin with a time that no other life gave out, or will: a life has fewer of them than
        nanoseconds."""
        self.number = self.next()

    def next_number(self) -> int:
        """A number for a phase, a round or a handover."""
        self.number += 1
        return self.number

    def durable(self) -> bool:
        """Whether times given out may leave this node."""
        return self.ceiling_turn <= self.disk.synced

    def plausible(self, stamp: int) -> bool:
        """Whether a clock that is wrong, but not broken, could have shown that time."""
        return within_reach(stamp - CLOCKS_APART_NS, self.shown, self.wall_ms(), MILLISECOND_NS)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if self.last > self.ceiling:
            return f"time {self.last} was given out above the ceiling {self.ceiling}"
        if self.ceiling_turn > self.disk.turn:
            return f"the ceiling belongs to turn {self.ceiling_turn} of {self.disk.turn}"
        return ""
