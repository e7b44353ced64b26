"""Reads the stored part of an expiry index without crossing the same tombstones again and again.

Each renewed TTL leaves a tombstone, which RocksDB steps over in every scan until a compaction drops it. So
what a scan has learned outlives a flush: the earliest entries stay in memory, and for the others a few spans
say where they can be. Nothing between two spans is read.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import filterfalse, pairwise
from operator import itemgetter

from comity.store.engines import Engine, layout
from comity.store.engines.steps import RecordOrGap, scan_in_steps, until_gap

Entry = tuple[int, bytes]
"""(expiry time in Unix milliseconds, key)."""
Span = tuple[Entry, int]
"""The lowest entry and the latest expiry time of a part of the index."""

MAX_HEAD_ENTRIES = 1024
"""The most entries that stay in memory after a flush."""
MAX_SPANS = 32
NEAR_MS = 1000
"""A scan reads this far beyond its first entry, because sparse entries may lie among many tombstones."""
SPAN_WIDTH_DIVISOR = 8
"""A new span may be as wide as its distance from the earliest one, divided by this."""
GAPS_PER_STEP = 16
"""One read pauses at this many gaps; see `engines.steps`."""

_EVERYTHING: Span = ((0, b""), (1 << 64) - 2)
_time_of = itemgetter(0)


class StoredExpiries:
    """Each entry of a completed flush is in `head` or within one of `spans`. Both are sorted, and all of
    `head` precedes the first span. Changes of a flush in progress may or may not show.
    """

    __slots__ = ("_family", "head", "spans", "stale_starts")

    def __init__(self, family: bytes) -> None:
        self._family = family
        self.head: list[Entry] = []
        self.spans = [_EVERYTHING]
        self.stale_starts: set[int] = set()
        """The start times of the spans that may begin with tombstones."""

    def read(self, engine: Engine, limit: int) -> bool:
        """Move up to `limit` entries from the first span to `head`. Return whether it paused at a gap."""
        keys: list[bytes] = []
        rest, far = [], b""
        value: bytes | None = b""
        for key, value in self._step(engine, self.spans[0]):
            if value is None or (keys and (key >= far or len(keys) >= limit)):
                rest = [(self._decode(key), self.spans[0][1])]
                break
            if not keys:
                far = layout.expiry_key(self._family, self._decode(key)[0] + NEAR_MS, b"")
            keys.append(key)
        self.head += layout.decode_expiry_keys(self._family, keys)
        self.spans[:1] = rest
        return value is None

    def skip_tombstones(self, engine: Engine) -> None:
        """Move each stale start to the next entry, before the tombstones of many flushes pile up there. If
        a read pauses, the rest is left to the next call.
        """
        spans: list[Span] = []
        left: set[int] = set()
        for start, last_ms in self.spans:
            if start[0] not in self.stale_starts:
                spans.append((start, last_ms))
            elif left:
                spans.append((start, last_ms))
                left.add(start[0])
            elif record := next(self._step(engine, (start, last_ms)), None):
                spans.append((entry := self._decode(record[0]), last_ms))
                if record[1] is None:
                    left.add(entry[0])
        self.spans, self.stale_starts = spans, left

    def on_flushed(self, added: Collection[Entry], removed: Collection[Entry]) -> None:
        """Account for the changes that a flush has written."""
        head = list(filterfalse(removed.__contains__, self.head))
        unread = list(added)
        if head and (early := list(filter(head[-1].__ge__, unread))):
            if len(early) <= MAX_HEAD_ENTRIES:
                unread = list(filter(head[-1].__lt__, unread))
                head = sorted(dict.fromkeys(head + early))
            else:  # Sorting them would take too long.
                head, unread = [], unread + head
        unread += head[MAX_HEAD_ENTRIES:]
        self.head = head[:MAX_HEAD_ENTRIES]
        if unread:
            self.spans = _merged([*self.spans, *_spans_around(unread)])
        starts = {start[0] for start, _ in self.spans}
        self.stale_starts = (starts & self.stale_starts) | starts.intersection(map(_time_of, removed))

    def _step(self, engine: Engine, span: Span) -> Iterator[RecordOrGap]:
        start, last_ms = span
        first, end = (
            layout.expiry_key(self._family, *start),
            layout.expiry_key(self._family, last_ms + 1, b""),
        )
        return until_gap(scan_in_steps(engine, first, end), GAPS_PER_STEP)

    def _decode(self, key: bytes) -> Entry:
        return layout.decode_expiry_keys(self._family, [key])[0]


def _spans_around(entries: list[Entry]) -> Iterator[Span]:
    """Yield spans that contain all entries, and leave out the long times without any."""
    lowest, times, position = min(entries), sorted(map(_time_of, entries)), 0
    while position < len(times):
        first_ms = times[position]
        position = bisect_right(times, first_ms + max(NEAR_MS, (first_ms - times[0]) // SPAN_WIDTH_DIVISOR))
        yield max(lowest, (first_ms, b"")), times[position - 1]


def _merged(spans: list[Span]) -> list[Span]:
    """Join the spans that overlap, and then the closest ones until at most `MAX_SPANS` remain."""
    apart: list[Span] = []
    for start, last_ms in sorted(spans):
        if apart and start[0] <= apart[-1][1] + 1:
            apart[-1] = apart[-1][0], max(last_ms, apart[-1][1])
        else:
            apart.append((start, last_ms))
    gaps_ms = {at: start[0] - last_ms for at, ((_, last_ms), (start, _)) in enumerate(pairwise(apart), 1)}
    cuts = sorted(sorted(gaps_ms, key=gaps_ms.__getitem__, reverse=True)[: MAX_SPANS - 1])
    return [(apart[low][0], apart[high - 1][1]) for low, high in pairwise([0, *cuts, len(apart)])]
