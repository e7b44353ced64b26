"""The script forms of hashes. The model of a small hash is a dict, in the order of its replies."""

from itertools import chain
from operator import itemgetter

from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, integer, recurring_integer
from comity.store.old_formats import WITH_INSERTION_ORDER
from comity.store.script_forms import (
    MAX_DIRECT_ELEMENTS,
    MAX_DRAFT_BYTES,
    OK_STATUS,
    Commands,
    Draft,
    Reply,
    ScriptForm,
)
from comity.store.types.elements import HASH_BYTES
from comity.store.types.small_order import by_insertion
from comity.store.values.value import HASH, Value

_MAX_FIELDS = MAX_DIRECT_ELEMENTS // 2
_without_hash = itemgetter(slice(HASH_BYTES, None))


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
    if root.counts is not None or root.size > MAX_DRAFT_BYTES or len(root.keys) > _MAX_FIELDS:
        return None
    places, values = by_insertion(value.order, root.keys, root.values)
    fields = draft.content = dict(zip(map(_without_hash, places), values))  # noqa: B905 - slower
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
    if fields is None or draft.format < WITH_INSERTION_ORDER:
        return None
    return (None, 0, *chain.from_iterable(fields.items()))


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


def _hash_writes(key: bytes, draft: Draft) -> Commands:
    names: list[bytes] = []
    for args in draft.writes:
        names += args[2::2]  # This is the field of HINCRBY too.
    command, fields = [b"HSET", key], draft.content
    for name in dict.fromkeys(names):
        command += name, fields[name]
    return [command]


HGET = ScriptForm(_hget)
HMGET = ScriptForm(_hmget)
HGETALL = ScriptForm(_hgetall)
HSET = ScriptForm(_hset, merge=_hash_writes)
HMSET = ScriptForm(_hmset, merge=_hash_writes)
HINCRBY = ScriptForm(_hincrby, merge=_hash_writes)
