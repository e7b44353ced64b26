"""Reads a value page by page with ordinary commands, and yields the commands that rebuild it.

This serves sources without DUMP, large collections, hashes with field TTLs, and newer encodings of streams.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Callable, Iterator
from itertools import count, groupby
from typing import Any

import redis

from comity.ops.importer.connection import Command, as_mapping, is_unknown_command
from comity.ops.importer.elements import element_commands

PAGE_ELEMENTS = 500
PAGE = b"%d" % PAGE_ELEMENTS
"""`PAGE_ELEMENTS` as a command argument."""
SCAN_COMMANDS = {"hash": b"HSCAN", "set": b"SSCAN", "zset": b"ZSCAN"}
READABLE_TYPES = ("string", "list", "stream", *SCAN_COMMANDS)
MAX_ID_PART = (1 << 64) - 1
"""The largest value of either number in a stream ID."""
TEMPORARY_GROUP = b"comity-import"
"""A consumer group that is created and destroyed only to create an empty stream."""
CLOCK_TOLERANCE_MS = 1000
"""The most by which a time that was derived from the source's replies may differ from the local clock."""

Call = Callable[[Command], Any]
"""Executes a command on the source. It raises `redis.ResponseError` for an error reply."""


def first_read(kind: str, key: bytes) -> Command:
    """Return the first command that reads a collection or stream, so that a caller can pipeline it."""
    if kind in SCAN_COMMANDS:
        return SCAN_COMMANDS[kind], key, b"0", b"COUNT", PAGE
    if kind == "list":
        return b"LRANGE", key, b"0", b"%d" % (PAGE_ELEMENTS - 1)
    return b"XINFO", b"STREAM", key


def field_expiry_read(key: bytes, fields: list[bytes]) -> Command:
    """Return the command that reads the expiry times of hash fields."""
    return b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *fields


def rebuilding_commands(call: Call, kind: str, key: bytes) -> Iterator[Command]:
    """Yield the commands that rebuild a collection or a stream."""
    if kind == "stream":
        yield from _stream_commands(call, key)
    elif kind == "list":
        for start in count(0, PAGE_ELEMENTS):
            page = call((b"LRANGE", key, b"%d" % start, b"%d" % (start + PAGE_ELEMENTS - 1)))
            yield from element_commands(key, kind, page)
            if len(page) < PAGE_ELEMENTS:
                return
    else:
        cursor = b"0"
        while True:
            cursor, page = call((SCAN_COMMANDS[kind], key, cursor, b"COUNT", PAGE))
            expiry = _field_expiry(call, key, page[::2]) if kind == "hash" and page else None
            yield from element_commands(key, kind, page, expiry)
            if cursor == b"0":
                return


def without_read_time(command: Command) -> Command:
    """Return a rebuilding command without the part that depends on when the value was read."""
    return command[:-2] if command[0] == b"XCLAIM" else command


def _field_expiry(call: Call, key: bytes, fields: list[bytes]) -> dict[bytes, int]:
    """Return the expiry time of each field, or -1 for none. The result is empty if the source lacks field
    TTLs.
    """
    try:
        times = call(field_expiry_read(key, fields))
    except redis.ResponseError as error:
        if is_unknown_command(error):
            return {}
        raise
    # A field that has vanished since the scan (-2) gets a time in the past.
    return {field: 1 if at == -2 else at for field, at in zip(fields, times or (), strict=False)}


def _stream_commands(call: Call, key: bytes) -> Iterator[Command]:
    info = as_mapping(call(first_read("stream", key)))
    groups = [as_mapping(group) for group in call((b"XINFO", b"GROUPS", key))] if info[b"groups"] else []
    yield b"XGROUP", b"CREATE", key, TEMPORARY_GROUP, b"0", b"MKSTREAM"  # The stream may have no entries.
    yield b"XGROUP", b"DESTROY", key, TEMPORARY_GROUP

    # XCLAIM needs an entry, so a pending ID whose entry was deleted gets a placeholder for a while.
    entries = _pages(lambda start: call((b"XRANGE", key, start, b"+", b"COUNT", PAGE)))
    pending = [([row[0], None] for row in _pending(call, key, group[b"name"])) for group in groups]
    placeholders, last_id = [], info[b"last-generated-id"]
    merged = heapq.merge(entries, *pending, key=lambda row: _id_parts(row[0]))
    for entry_id, rows in groupby(merged, key=lambda row: row[0]):
        fields = next(rows)[1]
        if fields is None:
            placeholders.append(entry_id)
        yield b"XADD", key, entry_id, *(fields or (b"", b""))
        last_id = max(last_id, entry_id, key=_id_parts)

    counters: Command = ()
    if b"entries-added" in info and last_id == info[b"last-generated-id"]:  # Nothing was added meanwhile.
        added, deleted = info[b"entries-added"], info[b"max-deleted-entry-id"]
        counters = b"ENTRIESADDED", b"%d" % added, b"MAXDELETEDID", deleted
    setting: list[Command] = [(b"XSETID", key, last_id, *counters)] if last_id != b"0-0" else []
    yield from setting  # A group's count of read entries cannot exceed that of added entries.
    known_ms = _first_delivery_times(call, key) if any(group[b"pending"] for group in groups) else {}
    for group in groups:
        yield from _group_commands(call, key, group, known_ms.get(group[b"name"], {}))
    for entry_id in placeholders:
        yield b"XDEL", key, entry_id
    yield from setting if placeholders else ()  # XDEL has changed the highest deleted ID.


def _group_commands(
    call: Call, key: bytes, group: dict[bytes, Any], known_ms: dict[bytes, int]
) -> Iterator[Command]:
    """Yield the commands that rebuild a consumer group. `known_ms` has exact delivery times by entry ID."""
    name, read = group[b"name"], group.get(b"entries-read")
    counter = () if read is None else (b"ENTRIESREAD", b"%d" % read)
    yield b"XGROUP", b"CREATE", key, name, group[b"last-delivered-id"], *counter
    for consumer in call((b"XINFO", b"CONSUMERS", key, name)):
        yield b"XGROUP", b"CREATECONSUMER", key, name, as_mapping(consumer)[b"name"]
    for entry_id, consumer, delivered_ms, deliveries in _deliveries(call, key, name, known_ms):
        options = b"RETRYCOUNT", b"%d" % deliveries, b"FORCE", b"JUSTID", b"TIME", b"%d" % delivered_ms
        yield b"XCLAIM", key, name, consumer, b"0", entry_id, *options


def _first_delivery_times(call: Call, key: bytes) -> dict[bytes, dict[bytes, int]]:
    """Return the delivery time of each group's first pending entry, by group and ID."""
    try:
        info = as_mapping(call((b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"1")))
    except redis.ResponseError:  # Redis 5 rejects or ignores FULL.
        return {}
    groups = [as_mapping(group) for group in info[b"groups"]] if isinstance(info[b"groups"], list) else []
    return {group[b"name"]: {row[0]: row[2] for row in group[b"pending"]} for group in groups}


def _deliveries(
    call: Call, key: bytes, group: bytes, known_ms: dict[bytes, int]
) -> Iterator[tuple[bytes, bytes, int, int]]:
    """Yield the ID, consumer, delivery time and delivery count of each pending entry.

    XPENDING gives only idle times. One entry with a known delivery time reveals the instant from which they
    count, so each page starts with the last entry of the previous one. The local clock is the fallback.
    """
    start = b"-"
    while page := call((b"XPENDING", key, group, start, b"+", PAGE)):
        now_ms = int(time.time() * 1000)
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


def _pending(call: Call, key: bytes, group: bytes) -> Iterator[list[Any]]:
    """Yield the XPENDING row of each pending entry of a consumer group."""
    return _pages(lambda start: call((b"XPENDING", key, group, start, b"+", PAGE)))


def _pages(read: Callable[[bytes], list[list[Any]]]) -> Iterator[list[Any]]:
    """Yield rows that start with a stream ID. Redis 5 has no exclusive ranges, so compute each next ID."""
    start = b"-"
    while True:
        page = read(start)
        yield from page
        if len(page) < PAGE_ELEMENTS or (last := _id_parts(page[-1][0])) == (MAX_ID_PART, MAX_ID_PART):
            return
        start = b"%d-%d" % ((last[0] + 1, 0) if last[1] == MAX_ID_PART else (last[0], last[1] + 1))


def _id_parts(entry_id: bytes) -> tuple[int, int]:
    milliseconds, _, sequence = entry_id.partition(b"-")
    return int(milliseconds), int(sequence)
