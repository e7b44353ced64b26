"""A timer queue for the components of a Paxos replica."""

import heapq
from collections.abc import Iterator, Sequence
from typing import Protocol

from comity.replica import NEVER


class Schedulable(Protocol):
    """An object that can be scheduled in `Timers`. Changing its deadline cancels the earlier timer."""

    deadline_ns: int


class Timed:
    """A base class for `Schedulable` objects."""

    __slots__ = ("deadline_ns",)

    def __init__(self) -> None:
        self.deadline_ns = NEVER


class Timers:
    """A heap of timers, in which cancelled entries are discarded lazily."""

    def __init__(self) -> None:
        self.heap: list[tuple[int, int, list[Schedulable]]] = []
        """(deadline, sequence number, the objects that were armed together, in reverse order)."""
        self.armed_count = 0
        """The number of heap entries made so far, which orders those with equal deadlines."""

    def arm(self, timed: Schedulable, due_ns: int) -> None:
        """Schedule `timed`, replacing its previous deadline."""
        self.arm_all((timed,), due_ns)

    def arm_all(self, batch: Sequence[Schedulable], due_ns: int) -> None:
        """Schedule all objects in `batch` to expire in order, replacing their previous deadlines."""
        for timed in batch:
            timed.deadline_ns = due_ns
        self.armed_count += 1
        heapq.heappush(self.heap, (due_ns, self.armed_count, [*reversed(batch)]))

    def due(self, now_ns: int) -> Iterator[Schedulable]:
        """Yield all expired timers, including those armed during the iteration."""
        while self.next_ns <= now_ns:
            timed = self.heap[0][2].pop()
            timed.deadline_ns = NEVER
            yield timed

    @property
    def next_ns(self) -> int:
        """The earliest deadline, or `NEVER`."""
        heap = self.heap
        while heap:
            due_ns, _, batch = heap[0]
            while batch:
                if batch[-1].deadline_ns == due_ns:
                    return due_ns
                del batch[-1]
            heapq.heappop(heap)
        return NEVER
