"""Ballot numbers that are unique across proposers and restarts."""

from collections import deque

from comity.replica import NodeId

Ballot = tuple[int, NodeId]
"""A (counter, proposer ID) pair, compared in that order (CASPaxos, section 2.1)."""

NONE: Ballot = (0, 0)
"""The ballot below all others, meaning that nothing was promised or accepted."""

MAX_COUNTER = 1 << 60
"""The largest counter accepted from a peer, which leaves room for higher ones."""

ABOVE_ALL_NODES: NodeId = 1 << 62
"""A proposer ID above all real ones. A ballot with it outranks every real ballot with the same counter."""


class Counter:
    """A proposer's ballot counter, reserved on disk in blocks so that a restart never reuses a value.

    `value` is the current counter. `reserved` is the upper bound of the last block written to disk, and
    `durable` that of the last block synced. A ballot above `durable` must not be sent.
    """

    __slots__ = ("block_size", "durable", "reserved", "unsynced", "value")

    def __init__(self, recovered: int, block: int) -> None:
        self.value = recovered
        self.reserved = recovered
        self.durable = recovered
        self.block_size = block
        self.unsynced: deque[tuple[int, int]] = deque()
        """The reservations not yet synced, each as (sequence number of the disk write, upper bound)."""

    def allocate(self) -> int:
        """Increment the ballot counter and return it. This node has never used the result before."""
        self.value += 1
        return self.value

    def advance_past(self, counter: int) -> None:
        """Make all ballot counters issued from now on greater than `counter`."""
        self.value = max(self.value, counter)

    def bound_to_write(self) -> int:
        """Reserve a new block of ballot counters if half of the current block is used.

        Return the new upper bound, which the caller must write to disk, or 0 if no block was reserved.
        """
        if self.value + self.block_size // 2 < self.reserved:
            return 0
        self.reserved = self.value + self.block_size
        return self.reserved

    def on_reservation_written(self, number: int) -> None:
        """Record that the upper bound of the latest reserved block is in the disk write with sequence number
        `number`.
        """
        self.unsynced.append((number, self.reserved))

    def persisted(self, number: int) -> None:
        """Record that the disk writes up to sequence number `number` are synced, so the ballots that they
        reserved may be sent.
        """
        while self.unsynced and self.unsynced[0][0] <= number:
            self.durable = self.unsynced.popleft()[1]

    @property
    def is_durably_reserved(self) -> bool:
        """Whether every counter used so far is durably reserved, so that ballots may be sent at once."""
        return self.value <= self.durable
