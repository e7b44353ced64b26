"""The in-memory replicated log: a list with an index offset.

Entries at or below `base` have been compacted, and only the term of the last one is kept. "Term" covers
Raft's terms, chain epochs and the terms of primaries. Terms never decrease along a log.
"""

from bisect import bisect_right
from operator import attrgetter

from comity.replica.core import UNSHARED_BYTES
from comity.replica.logged.messages import Entry

_term_of = attrgetter("term")

ENTRY_OVERHEAD_BYTES = 64
"""The per-entry overhead that byte limits add to the payload size."""


def size_of(entry: Entry) -> int:
    """Return the size of an entry as counted by byte limits."""
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


class Log:
    """An in-memory log with the entries at indexes in (base, last]. `base` is the last compacted index.

    In an empty log, `last` and `last_term` equal `base` and `base_term`.
    """

    __slots__ = (
        "base",
        "base_term",
        "entries",
        "last",
        "last_term",
        "share_bytes",
        "size_bytes",
        "tail_bytes",
    )

    def __init__(self, base: int = 0, base_term: int = 0) -> None:
        self.share_bytes = self.tail_bytes = UNSHARED_BYTES
        self.reset(base, base_term)

    def reset(self, base: int, base_term: int) -> None:
        """Discard all entries and restart the log after (base, base_term)."""
        self.base = base
        self.base_term = base_term
        self.entries: list[Entry] = []
        self.last = base
        self.last_term = base_term
        self.size_bytes = 0

    def append(self, entry: Entry) -> int:
        """Append an entry and return its index."""
        self.entries.append(entry)
        self.last += 1
        self.last_term = entry.term
        self.size_bytes += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        return self.last

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`. Raises `IndexError` outside (base, last]."""
        if not self.base < index <= self.last:
            raise IndexError(f"no entry at {index}: the log holds ({self.base}, {self.last}]")
        return self.entries[index - self.base - 1]

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, or -1 outside [base, last]."""
        if index == self.last:
            return self.last_term
        if self.base < index < self.last:
            return self.entries[index - self.base - 1].term
        return self.base_term if index == self.base else -1

    def after(self, index: int) -> list[Entry]:
        """Return the uncompacted entries after `index`."""
        return self.entries[max(0, index - self.base) :]

    def slice(self, first: int, last: int, max_bytes: int) -> tuple[list[Entry], int]:
        """Return entries from `first` to `last`, up to `max_bytes`, and their total size.

        The first entry is included even if it exceeds the limit.
        """
        entries = self.entries
        base = self.base
        if first == last:
            entry = entries[first - base - 1]
            return [entry], len(entry.payload) + ENTRY_OVERHEAD_BYTES
        start = end = first - base - 1
        stop = last - base
        total = 0
        for end in range(start, stop):
            size = len(entries[end].payload) + ENTRY_OVERHEAD_BYTES
            if total and total + size > max_bytes:
                break
            total += size
        else:
            if stop > start:
                end = stop
        return entries[start:end], total

    def truncate(self, index: int) -> None:
        """Drop the entry at `index` and all after it."""
        keep = index - self.base - 1
        self.size_bytes -= sum(map(size_of, self.entries[keep:]))
        del self.entries[keep:]
        self.last = index - 1
        self.last_term = self.entries[-1].term if self.entries else self.base_term

    def compact(self, index: int) -> None:
        """Drop the entries up to and including `index`, which must be in [base, last]."""
        if index == self.base:
            return
        self.base_term = self.term(index)
        drop = index - self.base
        self.size_bytes -= sum(map(size_of, self.entries[:drop]))
        del self.entries[:drop]
        self.base = index

    def compactable(self, index: int, held: int, keep_bytes: int, most_bytes: int) -> int:
        """Return the highest index, at most `index`, up to which the log may be compacted.

        At least `keep_bytes` of entries are kept. Entries after index `held`, which followers still need, are
        dropped only while the log exceeds `most_bytes`. The host caps the two sizes with `tail_bytes` and
        `share_bytes`.
        """
        most_bytes = min(most_bytes, self.share_bytes)
        floor = self.base
        size_bytes = self.size_bytes
        for entry in self.entries[: index - self.base]:
            left = size_bytes - size_of(entry)
            if (left < keep_bytes and size_bytes <= self.tail_bytes) or (
                floor >= held and size_bytes <= most_bytes
            ):
                break
            size_bytes = left
            floor += 1
        return floor

    def last_at_or_below(self, index: int, term: int) -> int:
        """Return the largest index up to `index` whose term is at most `term`, but at least `base`.

        Terms never decrease, so no later entry can match a log whose entry at `index` has `term`.
        """
        held = min(index, self.last) - self.base
        if held <= 0:
            return self.base
        return self.base + bisect_right(self.entries, term, hi=held, key=_term_of)

    def flaw(self) -> str:
        """Describe a violated invariant that needs no scan of the entries, or return ""."""
        if self.base + len(self.entries) != self.last:
            return f"the log holds {len(self.entries)} entries in ({self.base}, {self.last}]"
        if self.last_term != (self.entries[-1].term if self.entries else self.base_term):
            return f"the last term {self.last_term} is not the last entry's"
        if self.base_term > self.last_term:
            return f"the base term {self.base_term} exceeds the last term {self.last_term}"
        if self.size_bytes < 0 or bool(self.size_bytes) != bool(self.entries):
            return f"the log counts {self.size_bytes} bytes for {len(self.entries)} entries"
        return ""

    def flaw_within(self) -> str:
        """Scan the entries and describe a violated invariant, or return ""."""
        before = self.base_term
        for index, entry in enumerate(self.entries, self.base + 1):
            if not 0 < entry.term <= self.last_term or entry.term < before:
                return f"entry {index} has term {entry.term} after {before}"
            before = entry.term
        size_bytes = sum(map(size_of, self.entries))
        if size_bytes != self.size_bytes:
            return f"the log counts {self.size_bytes} bytes and holds {size_bytes}"
        return ""
