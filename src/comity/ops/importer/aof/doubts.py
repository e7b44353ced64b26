"""Recognizes the logged commands that may have had another result on their server than they have in a replay.

Servers log some commands as they received them, although the result depends on what the log does not tell:
the order of a hash table, the nodes of a stream, or whether a hash field had expired by then.
"""

from collections.abc import Callable, Iterator
from typing import Any

from comity.ops.importer.aof.forms import stream_options
from comity.ops.importer.aof.scratch import ScratchDatabase
from comity.ops.transfer.payloads import payload_loss
from comity.store.engines.layout import VALUE
from comity.store.types.elements import member_key
from comity.store.types.streams.state import LAST_ID, format_id
from comity.store.values.field_ttl import deadline_of, first_expiry_ms
from comity.store.values.value import Value

CLOCK_TOLERANCE_MS = 60_000
"""How far the source's clock may be ahead, when telling whether something may have expired."""

TIES = "the server chose among elements that have no defined order"
APPROXIMATE_TRIM = "the server does not log exactly how far it trimmed"
EXPIRED_FIELD = "the server does not log whether a hash field had expired"


def doubt_about(database: ScratchDatabase, args: list[bytes], now_ms: int, redis_version: int) -> str:
    """Return why a command that is about to be replayed may get another result, or "".

    The command has the right number of arguments, and was logged at `now_ms` or earlier.
    """
    rule = RULES.get(args[0])
    # Except in HPERSIST, Redis treats an expired field like any other until it logs the field's deletion.
    may_skip_fields = redis_version < 8 or args[0] == b"HPERSIST"
    return rule(database, args, now_ms + CLOCK_TOLERANCE_MS if may_skip_fields else 0) if rule else ""


def _sort(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """SORT breaks ties by the element, except in alphabetic order. Its patterns also read other keys."""
    options = list(_sort_options(args))
    patterns = [word for name, word in options if name in (b"BY", b"GET") and b"*" in word]
    if not patterns:
        return ""
    read = b"SORT_RO", args[1], b"BY", b"nothing"
    if not isinstance(elements := database.query(*read), list):
        return TIES  # There are too many to check.
    for pattern in patterns:
        before, _, behind = pattern.partition(b"*")
        suffix, _, field = behind.partition(b"->")
        for element in elements:
            key = before + element + (suffix if field else behind)
            if key in database.doubts:
                return database.doubts[key]
            if field and any(0 < at_ms <= horizon_ms for at_ms in _deadlines(database, key, [field])):
                return EXPIRED_FIELD
    by = [word for name, word in options if name == b"BY"]
    if not (by and (b"ALPHA", b"") in options and all(b"*" in word for word in by)):
        return ""
    weights = _items(database.query(*read, b"GET", by[-1]))
    return TIES if len(set(weights)) < len(set(elements)) else ""


def _sort_options(args: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield each option of SORT with its pattern or key, if it has one."""
    words = iter(args[2:])
    for name in map(bytes.upper, words):
        yield name, next(words, b"") if name in (b"BY", b"GET", b"STORE") else b""


def _search_places(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """COUNT may keep either of two members at the same distance. With ANY, it may keep any matches."""
    is_old = args[0] != b"GEOSEARCHSTORE"
    start = {b"GEORADIUS": 6, b"GEORADIUSBYMEMBER": 5}.get(args[0], 3)
    read = [args[0] + b"_RO", *args[1:start]] if is_old else [b"GEOSEARCH", args[2]]
    words, count = iter(args[start:]), 0
    for word in map(bytes.upper, words):
        if word == b"COUNT":
            count = int(text) if (text := next(words, b"")).isdigit() and len(text) < 20 else 0
            read += word, b"%d" % (count + 1)
        elif word == b"FROMMEMBER":
            read += word, next(words, b"")
        elif word not in (b"STORE", b"STOREDIST"):
            read.append(word)
        elif is_old:
            next(words, None)
    if not count:
        return ""
    if not isinstance(places := database.query(*read, b"WITHDIST"), list):
        return TIES  # There are too many to check.
    is_cut = len(places) > count
    return TIES if is_cut and (b"ANY" in read[2:] or places[-1][1] == places[-2][1]) else ""


def _range_by_name(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """A range of names is defined only if all scores are equal."""
    is_stored = args[0] == b"ZRANGESTORE"
    if is_stored and b"BYLEX" not in map(bytes.upper, args[5:]):
        return ""
    ends = (database.query(b"ZRANGE", args[1 + is_stored], at, at, b"WITHSCORES") for at in (b"0", b"-1"))
    return TIES if len({score for end in ends for score in _items(end)[1:]}) > 1 else ""


def _trim(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """A server logs `MINID ~` as `MINID =` with the first ID of the stream's first node. With DELREF or
    ACKED, it may have trimmed further into that node. Only a logged script still has the `~`.
    """
    options = stream_options(args)
    thresholds = {name: args[start + 1 : end] for name, (start, end) in options.items()}
    by_length, by_id = thresholds.get(b"MAXLEN", []), thresholds.get(b"MINID", [])
    is_rewritten = by_id[:1] == [b"="] and by_id[1:] != [format_id(LAST_ID)]
    words = map(bytes.upper, args[2:]) if args[0] == b"XTRIM" else options
    has_policy = not {b"DELREF", b"ACKED"}.isdisjoint(words)
    return APPROXIMATE_TRIM if (is_rewritten and has_policy) or b"~" in (*by_length, *by_id) else ""


def _copy(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """Valkey leaves expired fields out of a copy, and so never logs their deletion from it."""
    value = _hash(database, args[1])
    return EXPIRED_FIELD if value is not None and 0 < first_expiry_ms(value) <= horizon_ms else ""


def _change_field_ttls(database: ScratchDatabase, args: list[bytes], horizon_ms: int) -> str:
    """A server skips the expired fields, but logs them too if it changes any other."""
    at = next((at for at in range(2, len(args)) if args[at].upper() == b"FIELDS"), len(args))
    deadlines = _deadlines(database, args[1], args[at + 2 :])
    if args[0] == b"HPERSIST":
        deadlines.discard(0)  # Such a field cannot be the one that has changed.
    return EXPIRED_FIELD if len(deadlines) > 1 and any(0 < each <= horizon_ms for each in deadlines) else ""


def _hash(database: ScratchDatabase, key: bytes) -> Value | None:
    cell = database.cell(key)
    return (
        cell[VALUE] if cell and isinstance(cell[VALUE], Value) and cell[VALUE].kind.has_field_ttls else None
    )


def _deadlines(database: ScratchDatabase, key: bytes, fields: list[bytes]) -> set[int]:
    """Return the expiry times of a hash's fields. It is 0 for a field that has none, or is missing."""
    value = _hash(database, key)
    return set() if value is None else {deadline_of(value, member_key(field)) for field in fields}


def _items(reply: Any) -> list[Any]:
    """Return the elements of a reply, or none if it is an error."""
    return reply if isinstance(reply, list) else []


RULES: dict[bytes, Callable[[ScratchDatabase, list[bytes], int], str]] = {
    b"SORT": _sort,
    b"COPY": _copy,
    b"RESTORE": lambda _database, args, _horizon_ms: payload_loss(args[3]),
    **dict.fromkeys((b"GEOSEARCHSTORE", b"GEORADIUS", b"GEORADIUSBYMEMBER"), _search_places),
    **dict.fromkeys((b"ZRANGESTORE", b"ZREMRANGEBYLEX"), _range_by_name),
    **dict.fromkeys((b"XADD", b"XTRIM"), _trim),
    **dict.fromkeys((b"HPEXPIREAT", b"HPERSIST"), _change_field_ttls),
}
