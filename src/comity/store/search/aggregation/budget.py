"""Divides an aggregation's work into slices, and limits its memory."""

from collections.abc import Callable, Iterator, Sized
from enum import Enum, auto

from comity.store.errors import LimitError
from comity.store.search.expressions.values import Row

MAX_HELD_BYTES = 256 << 20
"""The estimated memory of one aggregation: its batches, groups, sorted rows and reply."""
SLICE_WORK = 2048
"""The unit is the handling of one short value, which takes about a microsecond."""
BYTES_PER_WORK = 128

TOO_LARGE = b"ERR this aggregation would hold more than %d bytes: use fewer groups, a LIMIT or a cursor"


def items_per_slice(size: int) -> int:
    """Return how many items of `size` bytes make a slice."""
    return max(1, SLICE_WORK // (1 + size // BYTES_PER_WORK))


class Wait(Enum):
    """What a stream yields in place of a row. Every stage passes it on."""

    TURN = auto()
    """The slice has ended."""
    ROWS = auto()
    """The feed needs batches from shards."""


Stream = Iterator[Row | Wait]
Blocks = Iterator[list[Row] | Wait]


class Budget:
    """What the stages of one aggregation count together."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self.total = 0
        """The number in Redis's reply: the documents that were read for it, or else the groups."""
        self._work = 0
        self._tables: list[tuple[Sized, Callable[[], object]]] = []

    def ends_slice(self, work: int, size: int = 0) -> bool:
        """Count work on `size` bytes, and return whether the caller must yield `Wait.TURN`."""
        self._work += work + size // BYTES_PER_WORK
        if self._work < SLICE_WORK:
            return False
        self._work = 0
        return True

    def hold(self, size: int) -> None:
        """Count memory, which has been freed if `size` is negative. Raise `LimitError` at the limit."""
        self.held_bytes += size
        if self.held_bytes > MAX_HELD_BYTES:
            raise LimitError(TOO_LARGE % MAX_HELD_BYTES)

    def keep(self, table: Sized, pop: Callable[[], object]) -> None:
        """Keep a stage's groups or rows alive for `free`. Freeing all at once would hold the event loop."""
        self._tables.append((table, pop))

    @property
    def is_slow_to_free(self) -> bool:
        """Whether `free` takes more than a slice."""
        return sum([len(table) for table, _ in self._tables]) > SLICE_WORK

    def free(self, pause: Callable[[], object]) -> None:
        """Empty the tables of an aggregation that has ended, and call `pause` after each slice."""
        for table, pop in self._tables:
            while table:
                pop()
                if self.ends_slice(1):
                    pause()
