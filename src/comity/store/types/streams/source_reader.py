"""Copies a stream from a running server with ordinary commands, for an import."""

import heapq
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any

from comity.formats.resp import as_mapping
from comity.store.types.data_type import PAGE, PAGE_ELEMENTS, Source, SourceReader, Words
from comity.store.types.streams.state import MAX_ID_PART

TEMPORARY_GROUP = b"comity-import"
"""A consumer group that is created and destroyed only to create an empty stream."""
CLOCK_TOLERANCE_MS = 1000
"""The most by which a time derived from the source's replies may differ from the local clock."""


def _stream_commands(source: Source, key: bytes) -> Iterator[Words]:
    info = as_mapping(source.call((b"XINFO", b"STREAM", key)))
    has_groups = info.get(b"groups", True)  # Kvrocks does not count them.
    groups = [as_mapping(group) for group in source.call((b"XINFO", b"GROUPS", key))] if has_groups else []
    yield b"XGROUP", b"CREATE", key, TEMPORARY_GROUP, b"0", b"MKSTREAM"  # The stream may have no entries.
    yield b"XGROUP", b"DESTROY", key, TEMPORARY_GROUP

    # XCLAIM needs an entry, so a pending ID whose entry was deleted gets a placeholder for a while.
    size = source.page_elements(key)
    entries = _pages(lambda start: source.call((b"XRANGE", key, start, b"+", b"COUNT", b"%d" % size)), size)
    pending = [([row[0], None] for row in _pending(source, key, group[b"name"])) for group in groups]
    placeholders, first_id, last_id = [], b"", info[b"last-generated-id"]
    merged = heapq.merge(entries, *pending, key=lambda row: _id_parts(row[0]))
    for entry_id, rows in groupby(merged, key=lambda row: row[0]):
        fields = next(rows)[1]
        if fields is None:
            placeholders.append(entry_id)
        else:
            first_id = first_id or entry_id
        yield b"XADD", key, entry_id, *(fields or (b"", b""))
        last_id = max(last_id, entry_id, key=_id_parts)

    counters: Words = ()
    if b"entries-added" in info and last_id == info[b"last-generated-id"]:  # Nothing was added meanwhile.
        added, deleted = info[b"entries-added"], info.get(b"max-deleted-entry-id") or b"0-0"
        counters = b"ENTRIESADDED", b"%d" % added, b"MAXDELETEDID", deleted
    setting: list[Words] = [(b"XSETID", key, last_id, *counters)] if last_id != b"0-0" else []
    yield from setting  # A group's count of read entries cannot exceed that of added entries.
    known_ms = _first_delivery_times(source, key) if any(group.get(b"pending") for group in groups) else {}
    for group in groups:
        yield from _group_commands(source, key, group, known_ms.get(group[b"name"], {}))
    later = [each for each in placeholders if first_id and _id_parts(each) > _id_parts(first_id)]
    if later != placeholders:  # Unlike XDEL, this keeps a highest deleted ID of 0-0, which XSETID cannot set.
        yield (b"XTRIM", key, b"MINID", first_id) if first_id else (b"XTRIM", key, b"MAXLEN", b"0")
    yield from ((b"XDEL", key, entry_id) for entry_id in later)
    yield from setting if later else ()  # XDEL has changed the highest deleted ID.


def _group_commands(
    source: Source, key: bytes, group: dict[bytes, Any], known_ms: dict[bytes, int]
) -> Iterator[Words]:
    """Yield the commands that rebuild a consumer group. `known_ms` has exact delivery times by entry ID."""
    name, read = group[b"name"], group.get(b"entries-read")
    counter = () if read is None or read < 0 else (b"ENTRIESREAD", b"%d" % read)
    yield b"XGROUP", b"CREATE", key, name, group[b"last-delivered-id"], *counter
    for consumer in source.call((b"XINFO", b"CONSUMERS", key, name)):
        yield b"XGROUP", b"CREATECONSUMER", key, name, as_mapping(consumer)[b"name"]
    for entry_id, consumer, delivered_ms, deliveries in _deliveries(source, key, name, known_ms):
        options = b"RETRYCOUNT", b"%d" % deliveries, b"FORCE", b"JUSTID", b"TIME", b"%d" % delivered_ms
        yield b"XCLAIM", key, name, consumer, b"0", entry_id, *options


def _first_delivery_times(source: Source, key: bytes) -> dict[bytes, dict[bytes, int]]:
    """Return the delivery time of each group's first pending entry, by group and ID."""
    reply = source.try_call((b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"1"))
    listed = as_mapping(reply or []).get(b"groups")  # Redis 5 rejects or ignores FULL.
    groups = [as_mapping(group) for group in listed] if isinstance(listed, list) else []
    return {group[b"name"]: {row[0]: row[2] for row in group.get(b"pending", ())} for group in groups}


def _deliveries(
    source: Source, key: bytes, group: bytes, known_ms: dict[bytes, int]
) -> Iterator[tuple[bytes, bytes, int, int]]:
    """Yield the ID, consumer, delivery time and delivery count of each pending entry.

    XPENDING gives only idle times. One entry with a known delivery time reveals the instant from which they
    count, so each page starts with the last entry of the previous one. The local clock is the fallback.
    """
    start = b"-"
    while page := source.call((b"XPENDING", key, group, start, b"+", PAGE)):
        now_ms = source.now_ms()
        source_ms = known_ms.get(page[0][0], 0) + page[0][2]
        if abs(source_ms - now_ms) <= CLOCK_TOLERANCE_MS:  # The entry may have been delivered again.
            now_ms = source_ms
        for entry_id, consumer, idle_ms, deliveries in page:
            # An entry that XNACK has released has the idle time -1. Anyone may claim it at once.
            delivered_ms = max(1, now_ms - idle_ms) if idle_ms >= 0 else 1
            if entry_id != start:
                yield entry_id, consumer, delivered_ms, deliveries
        if len(page) < PAGE_ELEMENTS:
            return
        start, known_ms = entry_id, {entry_id: delivered_ms}


def _pending(source: Source, key: bytes, group: bytes) -> Iterator[list[Any]]:
    """Yield the XPENDING row of each pending entry of a consumer group."""
    return _pages(lambda start: source.call((b"XPENDING", key, group, start, b"+", PAGE)))


def _pages(read: Callable[[bytes], list[list[Any]]], size: int = PAGE_ELEMENTS) -> Iterator[list[Any]]:
    """Yield rows that start with a stream ID. Redis 5 has no exclusive ranges, so compute each next ID."""
    start = b"-"
    while True:
        page = read(start)
        yield from page
        if len(page) < size or (last := _id_parts(page[-1][0])) == (MAX_ID_PART, MAX_ID_PART):
            return
        start = b"%d-%d" % ((last[0] + 1, 0) if last[1] == MAX_ID_PART else (last[0], last[1] + 1))


def _id_parts(entry_id: bytes) -> tuple[int, int]:
    milliseconds, _, sequence = entry_id.partition(b"-")
    return int(milliseconds), int(sequence)


SOURCE_READER = SourceReader(
    lambda key, replies: None if replies else (b"XINFO", b"STREAM", key), _stream_commands
)
