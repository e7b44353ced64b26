"""A backlog whose entries stay in the WAL segments to which they were first written.

Segments also hold entries that were never committed, and may be lost. So the backlog records the term of
every applied entry, and a reader accepts only a record with that index and term. By the Log Matching Property
(Raft 5.3), that is the applied entry. The same property makes an outdated summary safe: if its last entry is
in the log, all its earlier entries are in the log's history.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from comity.replica.effects import Committed, Effects, EntryKind
from comity.replica.logged.backlog import SPAN_DIVISOR, Backlog
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES, Log
from comity.replica.logged.messages import Entry

MAX_BOOKMARKS = 32


class Run(NamedTuple):
    """The entries in (base, last], which all have `term`."""

    base: int
    base_term: int
    last: int
    term: int
    size_bytes: int
    segment: int
    """The segment that has the entries. Those that were written late or replaced others are in later ones."""


_decode_summary = msgspec.msgpack.Decoder(
    tuple[list[tuple[int, int, int, int, int, int]], dict[int, tuple[int, int]]]
).decode


def last_checksum(entries: Sequence[Entry | Committed], default: int = 0) -> int:
    """Return the last command's checksum. Only commands have time stamps, which tell histories apart."""
    commands = (each for each in reversed(entries) if each.kind == EntryKind.COMMAND)
    return next((xxh3_64_intdigest(each.payload) for each in commands), default)


class SegmentBacklog(Backlog):
    """All entries after `oldest`. Followers are offered only those after `base`, which `size_bytes` counts:
    about `keep_bytes`, and what they are known to need. Beyond that, a snapshot is cheaper.

    `locate` returns the first segment that can have an index, and the last index with the same answer.
    """

    log: Log

    def __init__(
        self, log: Log, effects: Callable[[], Effects], locate: Callable[[int], tuple[int, int]]
    ) -> None:
        super().__init__(log, effects)
        self._locate = locate
        self.runs: list[Run] = []
        """Invariant: each run starts where the one before it ends."""
        self.bookmarks: deque[tuple[int, tuple[int, int, int]]] = deque(maxlen=MAX_BOOKMARKS)
        """From recent reads: an index, and a position in the WAL from which all later entries are found."""
        self.left_garbage = False
        """Whether the blocks of an earlier release were deleted, and their space has yet to be reclaimed."""
        self._offered_after = 0
        self.checksums: dict[int, tuple[int, int]] = {}
        """For each index that can become `oldest`: its term, and the `last_checksum` up to it or 0. With it,
        a backup recognizes its history after the entries that it has copied have expired.
        """
        self._summary = msgspec.msgpack.encode(([], {}))

    @property
    def oldest(self) -> int:
        runs, base = self.runs, self.log.base
        return runs[0].base if runs and runs[0].base < base <= runs[-1].last else base

    @property
    def base(self) -> int:
        return max(self.oldest, min(self._offered_after, self.log.base))

    @property
    def is_needed(self) -> bool:
        """Whether a follower is known to need entries that have left the log."""
        return self._needed_after < self.log.base and bool(self.size_bytes)

    def bytes_after(self, index: int) -> int:
        return sum(run.size_bytes for run in self.runs if run.last > index)

    def run_after(self, index: int) -> Run | None:
        """Return the run that has the entry after `index`."""
        return next((run for run in self.runs if run.base <= index < run.last), None)

    def last_at_or_below(self, peer: int, index: int, term: int) -> int:
        return min(index, next((run.base for run in self.runs if run.term > term), index))

    def recover(self, summary: bytes | None, applied: int) -> None:
        """Adopt a result of `take_summary`. Without one, delete the blocks that an earlier release stored."""
        if summary is None:
            super().recover(None, applied)
            self.left_garbage = True
            return
        self._summary = summary
        runs, checksums = _decode_summary(summary)
        if checksums and (last := max(checksums)) <= applied and self.log.term(last) == checksums[last][0]:
            self.runs, self.checksums = [Run(*each) for each in runs], checksums
            self.max_bytes = self.bytes_after(0)
            self.trim()

    def take_summary(self) -> bytes | None:
        """Return what `recover` needs, or None if that has not changed since the last call."""
        wanted = {self.log.base, max(self.checksums, default=0), *(run.base for run in self.runs)}
        self.checksums = {index: each for index, each in self.checksums.items() if index in wanted}
        earlier, self._summary = self._summary, msgspec.msgpack.encode((self.runs, self.checksums))
        return None if self._summary == earlier else self._summary

    def _note_checksum(self, index: int) -> None:
        log = self.log
        if index > log.base and index not in self.checksums:
            _, earlier = self.checksums.get(log.base, (0, 0))
            self.checksums[index] = log.term(index), last_checksum(log.entries[: index - log.base], earlier)

    def extend(self, last: int) -> None:
        """Record where the entries up to `last` are. They must be applied."""
        log, runs = self.log, self.runs
        if runs and log.term(runs[-1].last) != runs[-1].term:
            self.clear()
        base = runs[-1].last if runs else log.base
        while base < last and self.max_bytes:
            segment, segment_last = self._locate(base + 1)
            end = log.last_at_or_below(min(last, segment_last), log.term(base + 1))
            self._add_runs(base, end, segment)
            base = end
        if self.max_bytes:
            self._note_checksum(last)
        self.trim()

    def _add_runs(self, base: int, last: int, segment: int) -> None:
        """Add entries of one term and segment, in runs that are small enough to be given up one by one."""
        log, runs, term = self.log, self.runs, self.log.term(last)
        run_bytes = max(self.block_bytes, self.max_bytes // SPAN_DIVISOR)
        # This executes no bytecode for each entry.
        payloads = map(attrgetter("payload"), log.entries[base - log.base : last - log.base])
        totals = [0, *accumulate(map(ENTRY_OVERHEAD_BYTES.__add__, map(len, payloads)))]
        start = 0
        while base + start < last:
            end = max(start + 1, bisect_right(totals, totals[start] + run_bytes) - 1)
            size = totals[end] - totals[start]
            continues = runs and (runs[-1].term, runs[-1].segment) == (term, segment)
            if continues and runs[-1].size_bytes + size <= run_bytes:
                runs[-1] = runs[-1]._replace(last=base + end, size_bytes=runs[-1].size_bytes + size)
            else:
                runs.append(Run(base + start, log.term(base + start), base + end, term, size, segment))
            self._note_checksum(base + end)
            start = end

    def release(self, index: int) -> None:
        if index != self._needed_after:
            super().release(index)

    def trim(self) -> None:
        """Forget the oldest entries beyond `max_bytes`, and decide which ones followers are offered."""
        count, size_bytes, self._offered_after = 0, 0, self._needed_after
        for run in reversed(self.runs):
            if size_bytes + run.size_bytes > self.max_bytes:
                break
            if size_bytes < self.keep_bytes:
                self._offered_after = min(run.base, self._needed_after)
            count, size_bytes = count + 1, size_bytes + run.size_bytes
        del self.runs[: len(self.runs) - count]
        self.size_bytes = self.bytes_after(self._offered_after)
        if not self.size_bytes:
            self._pages.clear()

    def forget_segments(self, before: int) -> None:
        """Give up the entries in the segments that start before the frame `before`, and all earlier ones."""
        lost = max((run.last for run in self.runs if run.segment < before), default=0)
        self.runs = [run for run in self.runs if run.last > lost]
        self.trim()

    def clear(self) -> None:
        """Forget all entries."""
        self.retain_pages(())
        self.runs.clear()
        self.checksums.clear()
        self.bookmarks = deque(maxlen=MAX_BOOKMARKS)  # A read in progress still adds to the old ones.
        self.trim()
