"""Reads a range of an engine in calls of bounded work, however many deleted records it holds.

An engine keeps deleted records until it compacts them, and passes over all that precede the next record in
one call. `scan_bounded` gives up instead, but cannot say how far it got. So the range is then read in
*windows*, which are narrow enough to be read to their end. Their width is found by trial, because neither the
number of keys nor their size says anything about the deleted ones.

Replicas hold different deleted records, so no replicated state may depend on where a window ends.
"""

from collections.abc import Callable, Iterable, Iterator

from comity.store.engines import EngineReader, EngineView, layout
from comity.store.errors import TooManyDeletedError

WINDOW_KEY_BYTES = layout.PREFIX_BYTES + 1 + layout.HASH_BYTES
"""The length of a window's bounds. An encrypted engine keeps the order of only that much of a key."""
FIRST_WINDOW_BITS = 24
"""The first window is the rest of the range, halved this many times."""

Record = tuple[bytes, bytes]
RecordOrGap = tuple[bytes, bytes | None]
"""A *gap* has no value. It says that all records before its key have been yielded, and that passing over
deleted ones has taken a window's work. A scan can stop there, and resume at that key.
"""


def scan_in_steps(
    engine: EngineReader | EngineView, start: bytes, end: bytes, fills_cache: bool = True
) -> Iterator[RecordOrGap]:
    """Yield what `engine.scan` does, and a gap after each window that held only deleted records."""
    limit = _number(end) + 1
    width, failures, is_measured = 0, 0, False
    last: bytes | None = None
    while start < end:
        stop = _window_end(start, width, end) if width else end
        # Neighbouring windows share blocks, which each would otherwise read again, with their read-ahead.
        is_cached = fills_cache or (width > 0 and last is None)
        scan = engine.scan_bounded(start, stop, is_cached) if width != 1 else engine.scan(start, stop)
        last = None
        try:
            for record in scan:
                last = record[0]
                yield record
        except TooManyDeletedError:
            if last is not None:
                start, failures = last + b"\0", 0
            if width:
                failures, is_measured = failures + 1, True
                width = max(1, width >> 2 * failures)
            else:
                width = max(2, (limit - _number(start)) >> FIRST_WINDOW_BITS)
            continue
        start, failures = stop, 0
        if last is not None or not is_measured:
            width *= 4
        elif start < end:
            width += width // 4 + 1
            yield start, None


def without_gaps(items: Iterable[RecordOrGap], on_gap: Callable[[], object]) -> Iterator[Record]:
    """Yield the records of `scan_in_steps`, and call `on_gap` for each gap."""
    for key, value in items:
        if value is None:
            on_gap()
        else:
            yield key, value


def until_gap(items: Iterable[RecordOrGap], count: int) -> Iterator[RecordOrGap]:
    """Yield the records of `scan_in_steps` before its gap number `count`, and then only that gap."""
    for item in items:
        if item[1] is not None:
            yield item
        elif (count := count - 1) <= 0:
            yield item
            return


def _number(key: bytes) -> int:
    return int.from_bytes(key[:WINDOW_KEY_BYTES].ljust(WINDOW_KEY_BYTES, b"\0"))


def _window_end(start: bytes, width: int, end: bytes) -> bytes:
    """Return a key about `width` after `start`. It is a round number, which a short cursor can express."""
    low_bits = max(0, width.bit_length() - 4)
    stop = (_number(start) + width) >> low_bits << low_bits
    return end if stop > _number(end) else min(end, stop.to_bytes(WINDOW_KEY_BYTES))
