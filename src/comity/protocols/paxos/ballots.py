"""Ballot numbers that are unique across proposers and restarts."""

from __future__ import annotations

from collections import deque

from comity.replica import NodeId

Ballot = tuple[int, NodeId]
"""A (counter, proposer ID) pair, compared in that order (CASPaxos, section 2.1)."""

NONE: Ballot = (0, 0)
"""The ballot below all others, meaning that nothing was promised or accepted."""

MAX_COUNTER = 1 << 60
"""The largest counter accepted from a peer, which leaves room for higher ones."""

ABOVE_ALL_NODES: NodeId = 1 << 62


class Counter:
    """A proposer's ballot counter, reserved on disk in blocks so that a restart never reuses a value.

    `value` is the current counter, `reserved` the last bound written, and `durable` the last bound synced. A
    ballot above `durable` must not be sent.
    """

    __slots__ = ("block", "durable", "reserved", "unsynced", "value")

    def __init__(self, recovered: int, block: int) -> None:
        self.value = recovered
        self.reserved = recovered
        self.durable = recovered
        self.block = block
        self.unsynced: deque[tuple[int, int]] = deque()

    def draw(self) -> int:
        """Return a counter that this node has never used."""
        self.value += 1
        return self.value

    def jump(self, counter: int) -> None:
        """Make the next counter greater than `counter`."""
        self.value = max(self.value, counter)

    def bound_to_write(self) -> int:
        """Reserve a new block of counters if half of the current one is used. Return its upper bound, or else
        0.
        """
        if self.value + self.block // 2 < self.reserved:
            return 0
        self.reserved = self.value + self.block
        return self.reserved

    def written(self, number: int) -> None:
        """Record that the latest reserved bound is stored by disk write `number`."""
        self.unsynced.append((number, self.reserved))

    def persisted(self, number: int) -> None:
        """Advance `durable`, now that the writes up to `number` are synced."""
        while self.unsynced and self.unsynced[0][0] <= number:
            self.durable = self.unsynced.popleft()[1]

    @property
    def safe(self) -> bool:
        """Whether every counter used so far is durably reserved, so that ballots may be sent at once."""
        return self.value <= self.durable
