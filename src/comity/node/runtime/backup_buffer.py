"""The entries that this node has applied and a back-up has not fetched. Every replica keeps them, so any can
take the place of one that dies."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import islice

from comity.node.runtime.backup_messages import Position
from comity.replica import Committed

ENTRY_BYTES = 128
"""Of memory, beside its payload."""


@dataclass(slots=True)
class Tail:
    """Of one log. base: the entry before the first."""

    base: Position
    entries: deque[Committed] = field(default_factory=deque)
    size: int = 0

    def after(self, position: Position, last: int, most_bytes: int) -> list[Committed] | None:
        """Some of those after an entry, up to an index; None where that entry is gone, or is another here."""
        known = position[1] - self.base[1]
        if known > len(self.entries):
            return []
        if known < 0 or (self.entries[known - 1].term if known else self.base[0]) != position[0]:
            return None
        found = []
        for entry in islice(self.entries, known, None):
            if entry.index > last or most_bytes <= 0:
                break
            found.append(entry)
            most_bytes -= len(entry.payload) + ENTRY_BYTES
        return found


class BackupBuffer:
    """Of all logs, within one bound. A back-up that comes too late needs a snapshot."""

    def __init__(self, most_bytes: int) -> None:
        self.wanted = False
        self.of: dict[int, Tail] = {}
        self._room = most_bytes

    def keep(self, group: int, term_before: int, entry: Committed) -> None:
        """An entry is applied."""
        tail = self.of.get(group)
        if tail is None:
            tail = self.of[group] = Tail((term_before, entry.index - 1))
        size = len(entry.payload) + ENTRY_BYTES
        tail.entries.append(entry)
        tail.size += size
        self._room -= size
        if self._room < 0:
            self.drop(max(self.of, key=lambda other: self.of[other].size))

    def trim(self, group: int, index: int) -> None:
        """Those up to an index were fetched."""
        tail = self.of.get(group)
        while tail is not None and tail.entries and tail.entries[0].index <= index:
            entry = tail.entries.popleft()
            size = len(entry.payload) + ENTRY_BYTES
            tail.base = entry.term, entry.index
            tail.size -= size
            self._room += size

    def drop(self, group: int) -> None:
        """Forget all of a log."""
        if (tail := self.of.pop(group, None)) is not None:
            self._room += tail.size
