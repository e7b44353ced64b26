"""Answers the commonest commands of scripts from a key's `Draft`, without running their handlers.

An overlay is discarded once its writes are logged, so a script needs only the reply to a write, and seldom
the changed B-trees. A shortcut computes that reply from a simple model of the key, such as a dict for a
small hash, and updates the model. The handler runs only if a command without a shortcut then uses the key;
see `Overlay.settle`. Replicas always run the handlers.

A shortcut takes only the usual forms of its command, in RESP2, and only if they succeed. For anything else it
returns None or raises `CommandError`, with the key's content unchanged, and the handler gives the reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import itemgetter

import msgspec
from xxhash import xxh3_64_intdigest

from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, integer, recurring_integer
from comity.store.scripts import list_shortcuts
from comity.store.scripts.lua import EMPTY_ARRAY, MAX_DIRECT_ELEMENTS, OK_STATUS, Reply
from comity.store.scripts.overlay import MAX_SHORTCUT_BYTES, UNCHANGED, Draft
from comity.store.types.elements import HASH_BYTES, MAX_DIGITS, member_key
from comity.store.types.streams.entries import NODE_ENTRIES
from comity.store.types.streams.state import MAX_ID_PART, metadata_of
from comity.store.values.tree import Tree
from comity.store.values.value import HASH, SET, SORTED_SET, STREAM, Kind, Value

Shortcut = Callable[[Draft, list[bytes]], Reply | None]

MAX_REPLY_BYTES = 1 << 20
"""An upper bound on the encoded size of a shortcut's reply. A lower limit on replies needs the handlers."""

_MAX_FIELDS = MAX_DIRECT_ELEMENTS // 2
_MAX_EXACT_DIGITS = 15
"""A float holds any integer with this many digits exactly."""
_MAX_TTL = 1 << 40
_TTL_OPTIONS = frozenset({b"EX", b"PX", b"ex", b"px"})
_without_hash = itemgetter(slice(HASH_BYTES, None))


# -- any type


def _exists(draft: Draft, args: list[bytes]) -> Reply:
    return 0 if draft.content is None else 1


def _delete(draft: Draft, args: list[bytes]) -> Reply:
    if draft.content is None:
        return UNCHANGED
    draft.content = None
    return 1


def _count(kind: Kind, draft: Draft, args: list[bytes]) -> Reply | None:
    value = draft.content
    if value is None:
        return 0
    return len(value.trees[0]) if type(value) is Value and value.kind is kind else None


def _remove_from_missing(draft: Draft, args: list[bytes]) -> Reply | None:
    return UNCHANGED if draft.content is None else None


# -- strings


def _get(draft: Draft, args: list[bytes]) -> Reply | None:
    data = draft.content
    if data is None:
        return False
    return (data,) if type(data) is bytes and len(data) <= MAX_SHORTCUT_BYTES else None


def _set(draft: Draft, args: list[bytes]) -> Reply | None:
    if len(args) == 3 or (
        len(args) == 5 and args[3] in _TTL_OPTIONS and 0 < recurring_integer(args[4]) < _MAX_TTL
    ):
        draft.content = args[2]
        return OK_STATUS
    return None


def _incr(draft: Draft, args: list[bytes]) -> Reply | None:
    data = b"0" if draft.content is None else draft.content
    if type(data) is not bytes or (total := integer(data) + 1) > INTEGER_MAX:
        return None
    draft.content = b"%d" % total
    return total


# -- hashes


def _fields(draft: Draft) -> dict[bytes, bytes] | None:
    """Return the model of a small hash without field TTLs, a new empty one for a missing key, or None."""
    value = draft.content
    if type(value) is dict:
        return value if len(value) <= _MAX_FIELDS else None
    if value is None:
        return {}
    if type(value) is not Value or value.kind is not HASH or value.metadata:
        return None
    root = value.trees[0].root
    if root.counts is not None or root.size > MAX_SHORTCUT_BYTES or len(root.keys) > _MAX_FIELDS:
        return None
    fields = draft.content = dict(zip(map(_without_hash, root.keys), root.values))  # noqa: B905 - slower
    return fields


def _hget(draft: Draft, args: list[bytes]) -> Reply | None:
    fields = _fields(draft)
    return None if fields is None else (fields.get(args[2], False),)


def _hmget(draft: Draft, args: list[bytes]) -> Reply | None:
    fields = _fields(draft)
    if fields is None or len(args) > MAX_DIRECT_ELEMENTS:
        return None
    reply: list[bytes | int | None] = [None, 0]
    for name in args[2:]:
        reply.append(fields.get(name, False))  # noqa: PERF401 - a comprehension is slower
    return tuple(reply)


def _hgetall(draft: Draft, args: list[bytes]) -> Reply | None:
    fields = _fields(draft)
    if fields is None:
        return None
    names = sorted(fields, key=xxh3_64_intdigest)  # The order of `member_key`, unless two hashes collide.
    elements = names * 2
    elements[::2], elements[1::2] = names, map(fields.__getitem__, names)
    return (None, 0, *elements)


def _hset(draft: Draft, args: list[bytes]) -> Reply | None:
    fields = _fields(draft)
    if fields is None or len(args) % 2:
        return None
    before = len(fields)
    fields[args[2]] = args[3]
    if len(args) > 4:
        fields.update(zip(args[4::2], args[5::2]))  # noqa: B905 - slower
    draft.content = fields
    return len(fields) - before


def _hmset(draft: Draft, args: list[bytes]) -> Reply | None:
    return None if _hset(draft, args) is None else OK_STATUS


def _hincrby(draft: Draft, args: list[bytes]) -> Reply | None:
    fields = _fields(draft)
    if fields is None:
        return None
    total = recurring_integer(args[3])
    if args[2] in fields:
        total += integer(fields[args[2]])
        if not INTEGER_MIN <= total <= INTEGER_MAX:
            return None
    fields[args[2]] = b"%d" % total
    draft.content = fields
    return total


# -- sorted sets


class _Scores(msgspec.Struct):
    """The model of a sorted set."""

    members: Tree | None
    """The scores before the deferred writes, by `member_key`, or None if the key was missing."""
    known: dict[bytes, float]
    """The current scores of the members that have been used since."""


def _zadd(draft: Draft, args: list[bytes]) -> Reply | None:
    if len(args) != 4 or not args[2].isdigit() or len(args[2]) > _MAX_EXACT_DIGITS:
        return None
    scores, member, score = draft.content, args[3], float(args[2])
    if type(scores) is not _Scores:
        if scores is not None and (type(scores) is not Value or scores.kind is not SORTED_SET):
            return None
        scores = draft.content = _Scores(None if scores is None else scores.trees[0], {})
    old = scores.known.get(member)
    if old is None and scores.members is not None:
        old = scores.members.get(member_key(member))
    scores.known[member] = score
    return 1 if old is None else UNCHANGED if old == score else 0


def _zrangebyscore(draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer a query of a missing key, such as a job queue's search for delayed jobs that are due."""
    if draft.content is not None or not (len(args) == 4 or (len(args) == 7 and args[4] == b"LIMIT")):
        return None
    if not (args[2].isdigit() and args[3].isdigit() and len(args[2]) + len(args[3]) <= MAX_DIGITS):
        return None
    for text in args[5:]:
        recurring_integer(text)
    return EMPTY_ARRAY


# -- streams


def approximate_excess(length: int, added: int, max_length: int) -> int:
    """Return how many entries `MAXLEN ~ max_length` removes from a stream that has had `added` entries in
    total. `max_length` must be positive.
    """
    excess = length - max_length - (added - max_length) % NODE_ENTRIES
    return excess if excess > 0 else 0  # noqa: FURB136 - `max` is slower


class _Stream(msgspec.Struct):
    """The model of a stream, which leaves out the entries."""

    length: int
    added: int
    """The number of entries ever added."""
    last_ms: int
    last_sequence: int
    """The two parts of the last ID."""


def _stream(draft: Draft) -> _Stream | None:
    """Return the model of an existing stream, or None."""
    value = draft.content
    if type(value) is _Stream:
        return value
    if type(value) is not Value or value.kind is not STREAM:
        return None
    metadata = metadata_of(value)
    last_ms, last_sequence = divmod(int.from_bytes(metadata.last), MAX_ID_PART + 1)
    if last_sequence > MAX_ID_PART // 2:  # The sequence numbers may run out.
        return None
    stream = draft.content = _Stream(len(value.trees[0]), metadata.added, last_ms, last_sequence)
    return stream


def _approximate_max_length(args: list[bytes]) -> int:
    """Return N if the arguments after the key start with `MAXLEN ~ N`, and otherwise 0."""
    return recurring_integer(args[4]) if args[2] == b"MAXLEN" and args[3] == b"~" else 0


def _xadd(draft: Draft, args: list[bytes]) -> Reply | None:
    stream = draft.content
    if type(stream) is not _Stream and (stream := _stream(draft)) is None:
        return None
    if len(args) % 2:
        if args[2] != b"*":
            return None
        stream.length += 1
    elif len(args) > 6 and args[5] == b"*" and (max_length := _approximate_max_length(args)) > 0:
        stream.length += 1 - approximate_excess(stream.length + 1, stream.added + 1, max_length)
    else:
        return None
    stream.added += 1
    if draft.now_ms > stream.last_ms:
        stream.last_ms, stream.last_sequence = draft.now_ms, 0
    else:
        stream.last_sequence += 1
    return (b"%d-%d" % (stream.last_ms, stream.last_sequence),)


def _xtrim(draft: Draft, args: list[bytes]) -> Reply | None:
    stream = _stream(draft)
    if stream is None or len(args) != 5 or (max_length := _approximate_max_length(args)) <= 0:
        return None
    excess = approximate_excess(stream.length, stream.added, max_length)
    stream.length -= excess
    return excess or UNCHANGED


SHORTCUTS: dict[bytes, Shortcut] = {
    b"EXISTS": _exists,
    b"DEL": _delete,
    b"UNLINK": _delete,
    b"LLEN": list_shortcuts.length,
    b"LPUSH": partial(list_shortcuts.push, True),
    b"RPUSH": partial(list_shortcuts.push, False),
    b"LPOP": partial(list_shortcuts.pop, True),
    b"RPOP": partial(list_shortcuts.pop, False),
    b"LREM": list_shortcuts.remove,
    b"SCARD": partial(_count, SET),
    b"ZCARD": partial(_count, SORTED_SET),
    b"SREM": _remove_from_missing,
    b"GET": _get,
    b"SET": _set,
    b"INCR": _incr,
    b"HGET": _hget,
    b"HMGET": _hmget,
    b"HGETALL": _hgetall,
    b"HSET": _hset,
    b"HMSET": _hmset,
    b"HINCRBY": _hincrby,
    b"ZADD": _zadd,
    b"ZRANGEBYSCORE": _zrangebyscore,
    b"XADD": _xadd,
    b"XTRIM": _xtrim,
}
"""The shortcuts, by command name. Each may assume one key and a valid number of arguments."""
