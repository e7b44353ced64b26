"""Sets: a B-tree whose keys are the members, in hash order."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import filterfalse, islice

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.command import (
    ALL_KEYS,
    INSERT_ACCESS,
    METADATA_ACCESS,
    ONE_KEY,
    READ_ACCESS,
    TWO_KEYS,
    command,
    move_events,
)
from comity.store.compat.arguments import integer, integer_at_least, syntax_error
from comity.store.compat.replies import ONE, ZERO, bulk
from comity.store.engines.layout import EXPIRES_MS
from comity.store.old_formats import WITH_COLLECTIONS, WITH_LARGE_COLLECTIONS, WITH_REPORTED_EVENTS
from comity.store.state.context import CommandContext
from comity.store.types.elements import (
    HASH_BYTES,
    MIN_BULK_FRAMING_BYTES,
    SMALL_COLLECTION_ELEMENTS,
    charge_removal,
    charge_returned_elements,
    check_removal,
    member_key,
    members_of,
    random_positions,
    scan_elements,
    split_numkeys,
    strings_reply,
)
from comity.store.types.set_algebra import Inputs, difference, intersection, intersection_size, union
from comity.store.types.sets import drafts
from comity.store.types.small_order import (
    arranged,
    as_added,
    in_order_of,
    integers_ascending,
    listed,
    note_inserted,
    with_order,
)
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.tree import Tree
from comity.store.values.value import SET, Value, new_value

SLOW_ON_LARGE_SET = "the set is large"
REBUILD_THRESHOLD_MEMBERS = 1000
"""An SPOP of more members than this removes them together."""


def _members_reply(ctx: CommandContext, value: Value, head: bytes) -> bytes:
    tree = value.trees[0]
    return strings_reply(ctx, len(tree), (members_of(places) for places, _ in listed(ctx, value, tree)), head)


def _tree(ctx: CommandContext, key: bytes) -> Tree | None:
    value = ctx.value(key, SET)
    return None if value is None else value.trees[0]


def sadd(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SADD: add members to a set."""
    if len(args) == 3:
        value, place = ctx.value(args[1], SET), member_key(args[2])
        if value is None or value.epoch != ctx.rows.epoch:
            # Adding a known member to an unchanged set must not copy or rewrite its nodes.
            if value is not None and place in value.trees[0]:
                return ZERO
            value = ctx.for_update(args[1], SET)
        if value.trees[0].put(place):
            return ZERO
        note_inserted(ctx, value, (place,))
        ctx.save(args[1], value)
        return ONE
    value = ctx.for_update(args[1], SET)
    added = filterfalse(value.trees[0].put, map(member_key, islice(args, 2, None)))
    first = list(islice(added, SMALL_COLLECTION_ELEMENTS + 1))  # A larger set keeps no order of insertion.
    if not first:
        return ZERO
    count = len(first) + sum(map(bool, added))
    note_inserted(ctx, value, first)
    ctx.save(args[1], value)
    return b":%d\r\n" % count


def srem(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SREM: remove members from a set."""
    value = ctx.value(args[1], SET)
    if value is None:
        return ZERO
    value = value.writable()
    removed = sum(map(value.trees[0].remove, map(member_key, args[2:])))
    if removed:
        ctx.save(args[1], value)
    return b":%d\r\n" % removed


def scard(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SCARD: count the members of a set."""
    value = ctx.value(args[1], SET)
    return ZERO if value is None else b":%d\r\n" % len(value.trees[0])


def sismember(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SISMEMBER: check whether a value is a member of a set."""
    tree = _tree(ctx, args[1])
    return ONE if tree is not None and member_key(args[2]) in tree else ZERO


def smismember(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SMISMEMBER: check whether each value is a member of a set."""
    ctx.rows.expect(len(args))
    tree = _tree(ctx, args[1])
    return array([ONE if tree is not None and member_key(each) in tree else ZERO for each in args[2:]])


def _set_reply_marker(ctx: CommandContext) -> bytes:
    return b"~" if ctx.protocol == 3 else b"*"


def smembers(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SMEMBERS: list all members of a set."""
    value, head = ctx.value(args[1], SET), _set_reply_marker(ctx)
    return strings_reply(ctx, 0, (), head) if value is None else _members_reply(ctx, value, head)


def srandmember(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SRANDMEMBER: return random members of a set."""
    if len(args) > 3:
        raise syntax_error()
    count = integer(args[2]) if len(args) == 3 else 1
    tree = _tree(ctx, args[1])
    if len(args) == 2:
        return ctx.null if tree is None else bulk(tree.at(random_positions(ctx, tree, -1)[0])[0][HASH_BYTES:])
    if tree is None or not count:
        return b"*0\r\n"
    if count >= len(tree) and (value := ctx.value(args[1], SET)) is not None:
        return _members_reply(ctx, value, b"*")
    chosen = random_positions(ctx, tree, count)
    return strings_reply(ctx, len(chosen), ([tree.at(place)[0][HASH_BYTES:]] for place in chosen))


def spop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SPOP: remove and return random members of a set."""
    if len(args) > 3:
        if ctx.inside_effects and ctx.format >= WITH_REPORTED_EVENTS and args[2] == drafts.CHOSEN:
            return srem(ctx, [*args[:2], *args[3:]])
        raise syntax_error()
    count = 1
    if len(args) == 3:
        count = integer_at_least(args[2], b"ERR value is out of range, must be positive")
    tree = _tree(ctx, args[1])
    if tree is None or not count:
        return ctx.null if len(args) == 2 else strings_reply(ctx, 0, (), _set_reply_marker(ctx))
    places = (
        range(check_removal(ctx, len(tree)))
        if count >= len(tree)
        else sorted(random_positions(ctx, tree, check_removal(ctx, count)))
    )
    if len(places) > REBUILD_THRESHOLD_MEMBERS:
        return _pop_many(ctx, args[1], tree, places)
    members = [tree.at(place)[0] for place in places]
    charge_returned_elements(ctx, members)
    found = members_of(integers_ascending(ctx, members) if count >= len(tree) else members)
    value = ctx.for_update(args[1], SET)
    for place in reversed(places):
        value.trees[0].cut(place, place + 1)
    ctx.save(args[1], value)
    return (
        bulk(found[0]) if len(args) == 2 else strings_reply(ctx, len(found), [found], _set_reply_marker(ctx))
    )


def _pop_many(ctx: CommandContext, key: bytes, tree: Tree, places: Sequence[int]) -> bytes:
    """Pop many members leaf by leaf, or before format 10 by rebuilding the set from the rest."""
    if ctx.format >= WITH_LARGE_COLLECTIONS and len(places) < len(tree):
        found = members_of([member for member, _ in tree.entries_at(places)])
        charge_returned_elements(ctx, found, MIN_BULK_FRAMING_BYTES)
        value = ctx.for_update(key, SET)
        value.trees[0].remove_at(places)
        ctx.save(key, value)
        return strings_reply(ctx, len(found), [found], _set_reply_marker(ctx))
    charge_removal(ctx, len(tree))
    members, gone = tree.span_keys(), set(places)
    charge_returned_elements(ctx, [members[place] for place in places], MIN_BULK_FRAMING_BYTES)
    found = [members[place][HASH_BYTES:] for place in places]
    kept = [member for place, member in enumerate(members) if place not in gone]
    cell = ctx.cell(key)
    if kept and cell is not None:
        ctx.put(key, new_value(SET, ctx.rows).fill((kept, [])), cell[EXPIRES_MS])
    else:
        ctx.delete(key)
    return strings_reply(ctx, len(found), [found], _set_reply_marker(ctx))


def smove(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SMOVE: move a member from one set to another."""
    source, member = _tree(ctx, args[1]), member_key(args[3])
    if source is None:
        return ZERO
    target = _tree(ctx, args[2])  # Raises WRONGTYPE before anything is changed.
    if member not in source:
        return ZERO
    if args[1] != args[2]:
        value = ctx.for_update(args[1], SET)
        value.trees[0].remove(member)
        ctx.save(args[1], value)
        if target is None or member not in target:
            value = ctx.for_update(args[2], SET)
            value.trees[0].put(member)
            note_inserted(ctx, value, (member,))
            ctx.save(args[2], value)
    return ONE


# -- several sets


Operation = Callable[[CommandContext, Inputs], list[bytes]]


def _trees(ctx: CommandContext, keys: list[bytes]) -> Inputs:
    return [_tree(ctx, key) for key in (keys[0], *dict.fromkeys(keys[1:]))]


def _in_order(
    operation: Operation, ctx: CommandContext, keys: list[bytes], found: list[bytes]
) -> list[bytes]:
    """Arrange a small combination of sets as Redis does, which goes through the smallest set for an
    intersection, and otherwise adds members to a new set.
    """
    if len(found) > SMALL_COLLECTION_ELEMENTS:
        return found
    sets = [value for key in dict.fromkeys(keys) if (value := ctx.value(key, SET)) is not None]
    if operation is intersection:
        return in_order_of(ctx, sorted(sets, key=lambda value: value.element_count)[:1], found)
    return as_added(ctx, in_order_of(ctx, sets if operation is union else sets[:1], found))


def _combine(operation: Operation, ctx: CommandContext, args: list[bytes]) -> bytes:
    """SUNION, SINTER and SDIFF: return a combination of sets."""
    found = _in_order(operation, ctx, args[1:], operation(ctx, _trees(ctx, args[1:])))
    return strings_reply(ctx, len(found), ([key[HASH_BYTES:]] for key in found), _set_reply_marker(ctx))


def _store(operation: Operation, ctx: CommandContext, args: list[bytes]) -> bytes:
    """SUNIONSTORE, SINTERSTORE and SDIFFSTORE: store a combination of sets."""
    found = operation(ctx, _trees(ctx, args[2:]))
    ctx.charge_bytes(sum(map(len, found)), ENTRY_BYTES * len(found))
    ordered = _in_order(operation, ctx, args[2:], found)
    ctx.delete(args[1])
    if found:
        ctx.put(args[1], with_order(ctx, new_value(SET, ctx.rows).fill((found, [])), ordered))
    return number(len(found))


def sintercard(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SINTERCARD: count the members of the intersection of sets."""
    keys, options = split_numkeys(args, 1)
    limit = parse_limit_option(options)
    return number(intersection_size(ctx, _trees(ctx, keys), limit))


def parse_limit_option(options: list[bytes]) -> int:
    """Parse the LIMIT option of SINTERCARD or ZINTERCARD. 0 means no limit."""
    limit = 0
    for at in range(0, len(options), 2):
        if options[at].upper() != b"LIMIT" or at + 1 == len(options):
            raise syntax_error()
        limit = integer_at_least(options[at + 1], b"ERR LIMIT can't be negative")
    return limit


def sscan(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SSCAN: iterate over the members of a set."""
    following, found, _ = scan_elements(
        ctx, args, _tree(ctx, args[1]), partial(arranged, ctx, ctx.value(args[1], SET))
    )
    return array([bulk(following), array([bulk(member) for member, _ in found])])


# fmt: off
_COMBINATIONS = (
    ("SUNION", union, "O(N) in the members of all inputs"),
    ("SINTER", intersection, "O(N*M), N members of the smallest of M sets"),
    ("SDIFF", difference, "O(N*M), N members of the first of M sets"),
)
COMMANDS = (
    command(
        "SADD key member...", -3, "write denyoom fast", sadd, "set", "1.0.0", "Add members to a set",
        key=ONE_KEY, access=INSERT_ACCESS, complexity="O(N) in the number of members given",
        min_format=WITH_COLLECTIONS, script=drafts.SADD,
    ),
    command(
        "SREM key member...", -3, "write fast removes", srem, "set", "1.0.0", "Remove members from a set",
        key=ONE_KEY, access=("RW delete",), complexity="O(N) in the number of members given",
        min_format=WITH_COLLECTIONS, script=drafts.SREM,
    ),
    command(
        "SCARD key", 2, "readonly fast", scard, "set", "1.0.0", "Count the members of a set", key=ONE_KEY,
        access=METADATA_ACCESS, min_format=WITH_COLLECTIONS, script=drafts.SCARD,
    ),
    command(
        "SISMEMBER key member", 3, "readonly fast", sismember, "set", "1.0.0",
        "Check whether a value is a member of a set", key=ONE_KEY, access=METADATA_ACCESS,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "SMISMEMBER key member...", -3, "readonly fast", smismember, "set", "6.2.0",
        "Check whether each value is a member of a set", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the number of members given", min_format=WITH_COLLECTIONS,
    ),
    command(
        "SMEMBERS key", 2, "readonly", smembers, "set", "1.0.0", "List all members of a set", key=ONE_KEY,
        access=READ_ACCESS, complexity="O(N) in the size of the set", slow_on=SLOW_ON_LARGE_SET,
        tips="nondeterministic_output_order", min_format=WITH_COLLECTIONS,
    ),
    command(
        "SRANDMEMBER key [count]", -2, "readonly unpredictable", srandmember, "set", "1.0.0",
        "Return random members of a set", key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the count",
        tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
    command(
        "SPOP key [count]", -2, "write fast removes takes_work", spop, "set", "1.0.0",
        "Remove and return random members of a set", key=ONE_KEY, access=("RW access delete",),
        complexity="O(N) in the count", tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
        script=drafts.SPOP,
    ),
    command(
        "SMOVE source destination member", 4, "write fast takes_work", smove, "set", "1.0.0",
        "Move a member from one set to another", key=TWO_KEYS, access=("RW access delete", "RW insert"),
        min_format=WITH_COLLECTIONS, event=move_events("srem", "sadd"),
    ),
    *(command(
        f"{name} key...", -2, "readonly", partial(_combine, operation), "set", "1.0.0",
        f"Return the {operation.__name__} of sets", key=ALL_KEYS, access=READ_ACCESS, complexity=complexity,
        slow_on=SLOW_ON_LARGE_SET, tips="nondeterministic_output_order", min_format=WITH_COLLECTIONS,
    ) for name, operation, complexity in _COMBINATIONS),
    *(command(
        f"{name}STORE destination key...", -3, "write denyoom", partial(_store, operation), "set", "1.0.0",
        f"Store the {operation.__name__} of sets", key=ALL_KEYS, access=("OW update", "RO access"),
        complexity=complexity, slow_on=SLOW_ON_LARGE_SET, min_format=WITH_COLLECTIONS,
    ) for name, operation, complexity in _COMBINATIONS),
    command(
        "SINTERCARD numkeys key... [LIMIT limit]", -3, "readonly movablekeys", sintercard, "set", "7.0.0",
        "Count the members of the intersection of sets", numkeys_at=1, access=READ_ACCESS,
        complexity="O(N*M), N members of the smallest of M sets", slow_on=SLOW_ON_LARGE_SET,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "SSCAN key cursor [MATCH pattern] [COUNT count]", -3, "readonly unpredictable", sscan, "set", "2.8.0",
        "Iterate over the members of a set", key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in COUNT",
        tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
