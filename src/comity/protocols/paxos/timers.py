"""A timer queue for the components of a Paxos replica."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from comity.replica import NEVER


class Timed:
    """An object that can be scheduled in `Timers`. Changing its deadline cancels the earlier timer."""

    __slots__ = ("deadline_ns",)

    def __init__(self) -> None:
        self.deadline_ns = NEVER


class Timers:
    """A heap of timers, in which cancelled entries are discarded lazily."""

    def __init__(self) -> None:
        self.heap: list[tuple[int, int, Timed]] = []
        self.armed_count = 0
        """The number of timers armed so far, which orders those with equal deadlines."""

    def arm(self, timed: Timed, due_ns: int) -> None:
        """Schedule `timed`, replacing its previous deadline."""
        timed.deadline_ns = due_ns
        self.armed_count += 1
        heapq.heappush(self.heap, (due_ns, self.armed_count, timed))

    def due(self, now_ns: int) -> Iterator[Timed]:
        """Yield all expired timers, including those armed during the iteration."""
        while self.next_ns <= now_ns:
            timed = heapq.heappop(self.heap)[2]
            timed.deadline_ns = NEVER
            yield timed

    @property
    def next_ns(self) -> int:
        """The earliest deadline, or `NEVER`."""
        heap = self.heap
        while heap and heap[0][2].deadline_ns != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else NEVER
