"""A buffer of applied log entries that the backup process has not fetched yet.

While a backup runs, each node buffers the entries of its replicas, so the backup can continue from another
node if one fails.
"""

from collections import deque
from dataclasses import dataclass, field
from itertools import islice

from comity.node.runtime.messages.backup import ANY_TERM, Position
from comity.replica import Committed

ENTRY_BYTES = 128
"""The estimated memory overhead of an entry, in addition to its payload."""


@dataclass(slots=True)
class Tail:
    """The consecutive applied entries of one group's log that wait for the backup. `base` is the (term,
    index) of the entry before the first.
    """

    base: Position
    entries: deque[Committed] = field(default_factory=deque)
    size: int = 0

    def entries_after(self, position: Position, last: int, max_bytes: int) -> list[Committed] | None:
        """Return about `max_bytes` of the entries after the (term, index) `position`, up to index `last`.

        Return None if the entries after `position` were already discarded, or its index has a different term
        in this log.
        """
        known = position[1] - self.base[1]
        if known > len(self.entries):
            return []
        if known < 0 or position[0] not in (
            ANY_TERM,
            self.entries[known - 1].term if known else self.base[0],
        ):
            return None
        found = []
        for entry in islice(self.entries, known, None):
            if entry.index > last or max_bytes <= 0:
                break
            found.append(entry)
            max_bytes -= len(entry.payload) + ENTRY_BYTES
        return found


class BackupBuffer:
    """The applied entries of all logs that the backup has not fetched, under one memory limit.

    On overflow, the group with the most buffered bytes loses its entries, and the backup has to read them
    from the replica's log, or take a new snapshot.
    """

    def __init__(self, max_bytes: int) -> None:
        self.tails: dict[int, Tail] = {}
        self._free_bytes = max_bytes

    def append(self, group: int, term_before: int, entry: Committed) -> None:
        """Append an applied entry. `term_before` is the term of its predecessor."""
        tail = self.tails.get(group)
        if tail is None:
            tail = self.tails[group] = Tail((term_before, entry.index - 1))
        size = len(entry.payload) + ENTRY_BYTES
        tail.entries.append(entry)
        tail.size += size
        self._free_bytes -= size
        if self._free_bytes < 0:
            self.drop(max(self.tails, key=lambda other: self.tails[other].size))

    def trim(self, group: int, index: int) -> None:
        """Discard a group's entries up to and including `index`."""
        tail = self.tails.get(group)
        while tail is not None and tail.entries and tail.entries[0].index <= index:
            entry = tail.entries.popleft()
            size = len(entry.payload) + ENTRY_BYTES
            tail.base = entry.term, entry.index
            tail.size -= size
            self._free_bytes += size

    def drop(self, group: int) -> None:
        """Discard all entries of a group."""
        if (tail := self.tails.pop(group, None)) is not None:
            self._free_bytes += tail.size


class BackupBuffers:
    """One `BackupBuffer` for the backup and one for each export, because each reads at its own pace."""

    def __init__(self, max_bytes: int) -> None:
        self.readers: list[BackupBuffer] = []
        self._max_bytes = max_bytes

    def open(self) -> BackupBuffer:
        """Return a new buffer that receives all entries applied from now on."""
        self.readers.append(BackupBuffer(self._max_bytes))
        return self.readers[-1]

    def close(self, buffer: BackupBuffer) -> None:
        """Stop filling a buffer."""
        self.readers.remove(buffer)

    def drop(self, group: int) -> None:
        """Discard a group's entries from all buffers."""
        for buffer in self.readers:
            buffer.drop(group)

    def has_unfetched(self, group: int) -> bool:
        """Return whether a buffer has entries of a group."""
        return any(group in each.tails and each.tails[group].entries for each in self.readers)
