"""Encodes the replies to COMITY.CHANGES, whose events are merged from the pages of several groups."""

from collections.abc import Mapping
from heapq import merge

from comity.formats import resp
from comity.node.feed.cursors import Place
from comity.node.feed.query import FeedView, Query
from comity.placement import HASH, Shards
from comity.store.feed.records import Entry, Page

MAX_REPLY_BYTES = 4 << 20
"""A reply takes no further log entry once it has this size."""

Merged = tuple[list[bytes], dict[int, Place]]

_HEADERS = {2: b"*18\r\n", 3: b"%9\r\n"}
_FIELDS = (
    b"%b$2\r\nop\r\n%b$3\r\nkey\r\n%b$4\r\ntype\r\n%b$7\r\nexpires\r\n:%d\r\n$5\r\nvalue\r\n%b"
    b"$4\r\ntime\r\n:%d\r\n$2\r\nid\r\n%b%b"
)
_BOUNDS = b"$5\r\nslots\r\n%b$5\r\nrange\r\n%b"


def merge_pages(pages: Mapping[int, Page], view: FeedView, query: Query, protocol: int) -> Merged:
    """Return the encoded events of the oldest entries, and the place that each group has then reached.

    `pages` is by group ID. Entries are never split, and those of one group keep their order.
    """
    streams = [[(number, entry) for entry in page.entries] for number, page in pages.items() if page.entries]
    events: list[bytes] = []
    stops: dict[int, Place] = {}
    size = 0
    for number, entry in merge(*streams, key=lambda each: each[1].time_ms):
        if len(events) >= query.count or size >= MAX_REPLY_BYTES:
            stops.setdefault(number, (entry.index - 1, entry.digest_before))
        else:
            encoded = _encode_entry(number, entry, view, query.prefix, protocol)
            events += encoded
            size += sum(map(len, encoded))
    return events, {number: (page.position, page.digest) for number, page in pages.items()} | stops


def encode_scope(database: int, level: str, prefix: bytes, excluded_prefixes: list[bytes]) -> bytes:
    """Return the reply to SCOPE, which has all that a client needs to scan the feed's keys."""
    excluded = resp.array([resp.bulk(each) for each in excluded_prefixes])
    return resp.array([resp.integer(database), resp.bulk(level.encode()), resp.bulk(prefix), excluded])


def _encode_entry(number: int, entry: Entry, view: FeedView, prefix: bytes, protocol: int) -> list[bytes]:
    bulk, null, header = resp.bulk, resp.null(protocol), _HEADERS[protocol]
    unbounded, encoded = _BOUNDS % (null, null), []
    for ordinal, op, key, kind, expires_ms, value in entry.events:
        bounds = unbounded
        if key is None:
            bounds = _flush_bounds(view.shard_map_of(number), number, prefix, null)
        elif view.foreign_names and view.is_foreign(key):
            continue
        name, content = null if key is None else bulk(key), null if value is None else bulk(value)
        event_id = bulk(b"%d-%d-%d" % (number, entry.index, ordinal))
        fields = header, bulk(op), name, bulk(kind), expires_ms, content, entry.time_ms, event_id, bounds
        encoded.append(_FIELDS % fields)
    return encoded


def _flush_bounds(shards: Shards, number: int, prefix: bytes, null: bytes) -> bytes:
    """Return the fields that say which keys a shard's flush has deleted."""
    at = shards.groups.index(number)
    if len(shards.groups) == 1:
        return _BOUNDS % (null, null)
    if shards.partition == HASH:
        first, last, _ = shards.slots()[at]
        return _BOUNDS % (resp.array([resp.integer(first), resp.integer(last)]), null)
    # The bounds are keys, and the user may not be allowed to see those outside the prefix.
    start, end = [_within(prefix, bound) for bound in (*shards.starts, None)[at : at + 2]]
    if start is None:
        start = end = prefix
    return _BOUNDS % (null, resp.array([resp.bulk(start), null if end is None else resp.bulk(end)]))


def _within(prefix: bytes, bound: bytes | None) -> bytes | None:
    """Return a bound that divides the keys with `prefix` as `bound` does. None lies beyond all of them."""
    if bound is None or bound.startswith(prefix):
        return bound
    return prefix if bound < prefix else None
