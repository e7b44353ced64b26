"""Hashes: a B-tree from each field, in hash order, to its value."""

from collections.abc import Iterable
from functools import partial
from itertools import starmap
from operator import itemgetter

from comity.formats.resp import OK, array
from comity.formats.resp import integer as number
from comity.store.command import (
    INSERT_ACCESS,
    METADATA_ACCESS,
    ONE_KEY,
    READ_ACCESS,
    READ_UPDATE_ACCESS,
    command,
)
from comity.store.compat.arguments import (
    INTEGER_MAX,
    INTEGER_MIN,
    OVERFLOW,
    arity_error,
    integer,
    recurring_integer,
    syntax_error,
)
from comity.store.compat.replies import ONE, ZERO, bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_PARSING
from comity.store.state.context import CommandContext
from comity.store.types.elements import (
    HASH_BYTES,
    Span,
    array_reply,
    member_key,
    member_keys,
    random_positions,
    scan_elements,
    strings_reply,
)
from comity.store.types.hashes import drafts
from comity.store.types.small_order import arranged, listed, note_inserted
from comity.store.types.strings.commands import add_decimals, check_finite
from comity.store.values.field_ttl import UnexpiredFields, set_deadline, unexpired_fields
from comity.store.values.tree import Tree
from comity.store.values.value import HASH

SLOW_ON_LARGE_HASH = "the hash is large"

_field_of = itemgetter(slice(HASH_BYTES, None))
"""Returns the field that a tree key stands for."""


def unexpired_field_tree(ctx: CommandContext, key: bytes) -> Tree | UnexpiredFields | None:
    """Return the fields of a hash for reading, or None if it has none that are unexpired."""
    value = ctx.value(key, HASH)
    if value is None:
        return None
    if not value.metadata or value.metadata > ctx.now_ms:
        return value.trees[0]
    seen = unexpired_fields(value, ctx.now_ms)
    return seen if len(seen) else None


def _listing(ctx: CommandContext, key: bytes) -> tuple[int, Iterable[Span]]:
    """Return the number of unexpired fields of a hash, and those fields in the order of replies."""
    value = ctx.value(key, HASH)
    if value is None:
        return 0, ()
    tree = unexpired_fields(value, ctx.now_ms) if value.metadata else value.trees[0]
    return len(tree), listed(ctx, value, tree)


def _field_value(ctx: CommandContext, args: list[bytes]) -> bytes | None:
    tree = unexpired_field_tree(ctx, args[1])
    found: bytes | None = None if tree is None else tree.get(member_key(args[2]))
    return found


def hset(ctx: CommandContext, args: list[bytes], keep_ttl: bool = False) -> bytes:
    """HSET: set fields and return how many are new. This clears their TTLs unless `keep_ttl` is set."""
    if len(args) == 4:
        value = ctx.for_update(args[1], HASH)
        place = member_key(args[2])
        old = value.trees[0].put(place, args[3])
        if old is None:
            note_inserted(ctx, value, (place,))
        if value.metadata and not keep_ttl:
            set_deadline(value, place, 0)
        ctx.save(args[1], value)
        return ONE if old is None else ZERO
    if len(args) % 2:
        raise arity_error(args[0])
    value = ctx.for_update(args[1], HASH)
    tree, places = value.trees[0], member_keys(args[2::2])
    if keep_ttl or not value.metadata:
        added = tree.put_all(places, args[3::2])
    else:
        added = []
        for place, data in zip(places, args[3::2], strict=True):
            if tree.put(place, data) is None:
                added.append(place)
            set_deadline(value, place, 0)
    if added:
        note_inserted(ctx, value, added)
    ctx.save(args[1], value)
    return b":%d\r\n" % len(added)


def hmset(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HMSET: deprecated form of HSET."""
    hset(ctx, args)
    return OK


def hsetnx(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HSETNX: set a hash field if it does not exist."""
    if _field_value(ctx, args) is not None:
        return ZERO
    hset(ctx, args)
    return ONE


def hget(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HGET: return the value of a field."""
    tree = unexpired_field_tree(ctx, args[1])
    found = None if tree is None else tree.get(member_key(args[2]))
    return ctx.null if found is None else bulk(found)


def hmget(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HMGET: return the values of several fields."""
    ctx.rows.expect(len(args))
    tree = unexpired_field_tree(ctx, args[1])
    found = [None] * (len(args) - 2) if tree is None else map(tree.get, map(member_key, args[2:]))
    return array_reply(ctx, len(args) - 2, (ctx.null if each is None else bulk(each) for each in found))


def hdel(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HDEL: remove fields of a hash."""
    if ctx.value(args[1], HASH) is None:
        return ZERO
    value = ctx.for_update(args[1], HASH)
    removed = 0
    for field in args[2:]:
        place = member_key(field)
        removed += value.trees[0].remove(place)
        if value.metadata:
            set_deadline(value, place, 0)
    if removed:
        ctx.save(args[1], value)
    return b":%d\r\n" % removed


def hlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HLEN: count the fields of a hash."""
    tree = unexpired_field_tree(ctx, args[1])
    return ZERO if tree is None else number(len(tree))


def hexists(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HEXISTS: check whether a hash field exists."""
    return ZERO if _field_value(ctx, args) is None else ONE


def hstrlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HSTRLEN: return the length of the value of a field."""
    return number(len(_field_value(ctx, args) or b""))


def interleaved(keys: list[bytes], values: list[bytes]) -> list[bytes]:
    """Return the fields of a leaf, each followed by its value."""
    pairs = values * 2
    pairs[::2] = map(_field_of, keys)
    pairs[1::2] = values
    return pairs


def hkeys(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HKEYS: list the fields of a hash."""
    count, spans = _listing(ctx, args[1])
    return strings_reply(ctx, count, (list(map(_field_of, keys)) for keys, _ in spans))


def hvals(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HVALS: list the values of a hash."""
    count, spans = _listing(ctx, args[1])
    return strings_reply(ctx, count, (values for _, values in spans))


def hgetall(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HGETALL: list the fields of a hash with their values."""
    count, spans = _listing(ctx, args[1])
    head, per_field = (b"%", 1) if ctx.protocol == 3 else (b"*", 2)
    return strings_reply(ctx, per_field * count, starmap(interleaved, spans), head)


def number_in_field(ctx: CommandContext, data: bytes | None) -> bytes:
    """Return the text that an increment starts from. Before format 9, an empty value counted as 0, and it
    still does when the writes of a speculative run are committed.
    """
    if data is None or (not data and (ctx.format < WITH_CORRECTED_PARSING or ctx.inside_effects)):
        return b"0"
    return data


def hincrby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HINCRBY: increment the integer in a hash field."""
    _, key, field, amount = args
    total = recurring_integer(amount)
    tree, place = unexpired_field_tree(ctx, key), member_key(field)
    data = None if tree is None else tree.get(place)
    if data is not None:
        try:
            total += integer(data or number_in_field(ctx, data))
        except CommandError:
            raise CommandError(b"ERR hash value is not an integer") from None
        if not INTEGER_MIN <= total <= INTEGER_MAX:
            raise CommandError(OVERFLOW)
    text = b"%d" % total
    value = ctx.for_update(key, HASH)
    if value.trees[0].put(place, text) is None:
        note_inserted(ctx, value, (place,))
    ctx.save(key, value)
    return b":%b\r\n" % text


def hincrbyfloat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HINCRBYFLOAT: increment the floating-point number in a hash field."""
    check_finite(args[3])
    text = add_decimals(
        number_in_field(ctx, _field_value(ctx, args)), args[3], b"ERR hash value is not a float"
    )
    hset(ctx, [*args[:3], text], keep_ttl=True)
    return bulk(text)


def hrandfield(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HRANDFIELD: return random fields of a hash."""
    valued = len(args) == 4 and args[3].upper() == b"WITHVALUES"
    if len(args) > 4 or (len(args) == 4 and not valued):
        raise syntax_error()
    count = integer(args[2]) if len(args) > 2 else -1
    tree = unexpired_field_tree(ctx, args[1])
    if tree is None or not count:
        return ctx.null if len(args) == 2 else b"*0\r\n"
    chosen = random_positions(ctx, tree, count)
    found = (tree.at(place) for place in chosen)
    if count >= len(tree):
        found = (pair for span in _listing(ctx, args[1])[1] for pair in zip(*span, strict=True))
    if len(args) == 2:
        return bulk(next(found)[0][HASH_BYTES:])
    if not valued:
        return strings_reply(ctx, len(chosen), ([key[HASH_BYTES:]] for key, _ in found))
    if ctx.protocol == 3:
        pairs = (array([bulk(key[HASH_BYTES:]), bulk(value)]) for key, value in found)
        return array_reply(ctx, len(chosen), pairs)
    return strings_reply(ctx, 2 * len(chosen), ((key[HASH_BYTES:], value) for key, value in found))


def hscan(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HSCAN: iterate over the fields of a hash."""
    tree = unexpired_field_tree(ctx, args[1])
    following, found, valued = scan_elements(
        ctx, args, tree, partial(arranged, ctx, ctx.value(args[1], HASH))
    )
    encoded = [
        bulk(each) for pair in found for each in (pair if valued else pair[:1]) if isinstance(each, bytes)
    ]
    return array([bulk(following), array(encoded)])


# fmt: off
COMMANDS = (
    command(
        "HSET key {field value}...", -4, "write denyoom fast", hset, "hash", "2.0.0", "Set fields of a hash",
        key=ONE_KEY, access=("RW update",), complexity="O(N) in the number of fields given",
        min_format=WITH_COLLECTIONS, script=drafts.HSET,
    ),
    command(
        "HMSET key {field value}...", -4, "write denyoom fast", hmset, "hash", "2.0.0",
        "Deprecated form of HSET", key=ONE_KEY, access=("RW update",),
        complexity="O(N) in the number of fields given", min_format=WITH_COLLECTIONS, event="hset",
        script=drafts.HMSET,
    ),
    command(
        "HSETNX key field value", 4, "write denyoom fast", hsetnx, "hash", "2.0.0",
        "Set a hash field if it does not exist", key=ONE_KEY, access=INSERT_ACCESS,
        min_format=WITH_COLLECTIONS, event="hset",
    ),
    command(
        "HGET key field", 3, "readonly fast", hget, "hash", "2.0.0", "Return the value of a field",
        key=ONE_KEY, access=READ_ACCESS, min_format=WITH_COLLECTIONS, script=drafts.HGET,
    ),
    command(
        "HMGET key field...", -3, "readonly fast", hmget, "hash", "2.0.0",
        "Return the values of several fields", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the number of fields given", min_format=WITH_COLLECTIONS, script=drafts.HMGET,
    ),
    command(
        "HDEL key field...", -3, "write fast removes", hdel, "hash", "2.0.0", "Remove fields of a hash",
        key=ONE_KEY, access=("RW delete",), complexity="O(N) in the number of fields given",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "HLEN key", 2, "readonly fast", hlen, "hash", "2.0.0", "Count the fields of a hash", key=ONE_KEY,
        access=METADATA_ACCESS, min_format=WITH_COLLECTIONS,
    ),
    command(
        "HEXISTS key field", 3, "readonly fast", hexists, "hash", "2.0.0",
        "Check whether a hash field exists", key=ONE_KEY, access=METADATA_ACCESS, min_format=WITH_COLLECTIONS,
    ),
    command(
        "HSTRLEN key field", 3, "readonly fast", hstrlen, "hash", "3.2.0",
        "Return the length of the value of a field", key=ONE_KEY, access=METADATA_ACCESS,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "HKEYS key", 2, "readonly", hkeys, "hash", "2.0.0", "List the fields of a hash", key=ONE_KEY,
        access=READ_ACCESS, complexity="O(N) in the size of the hash", slow_on=SLOW_ON_LARGE_HASH,
        tips="nondeterministic_output_order", min_format=WITH_COLLECTIONS,
    ),
    command(
        "HVALS key", 2, "readonly", hvals, "hash", "2.0.0", "List the values of a hash", key=ONE_KEY,
        access=READ_ACCESS, complexity="O(N) in the size of the hash", slow_on=SLOW_ON_LARGE_HASH,
        tips="nondeterministic_output_order", min_format=WITH_COLLECTIONS,
    ),
    command(
        "HGETALL key", 2, "readonly", hgetall, "hash", "2.0.0", "List the fields of a hash with their values",
        key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the size of the hash",
        slow_on=SLOW_ON_LARGE_HASH, tips="nondeterministic_output_order", min_format=WITH_COLLECTIONS,
        script=drafts.HGETALL,
    ),
    command(
        "HINCRBY key field increment", 4, "write denyoom fast", hincrby, "hash", "2.0.0",
        "Increment the integer in a hash field", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        min_format=WITH_COLLECTIONS, script=drafts.HINCRBY,
    ),
    command(
        "HINCRBYFLOAT key field increment", 4, "write denyoom fast", hincrbyfloat, "hash", "2.6.0",
        "Increment the floating-point number in a hash field", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "HRANDFIELD key [count [WITHVALUES]]", -2, "readonly unpredictable", hrandfield, "hash", "6.2.0",
        "Return random fields of a hash", key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the count",
        tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
    command(
        "HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]", -3, "readonly unpredictable", hscan,
        "hash", "2.8.0", "Iterate over the fields of a hash", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in COUNT", tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
