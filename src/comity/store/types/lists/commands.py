"""Lists: a counted B-tree without keys, whose elements are addressed by position."""

from collections.abc import Iterator
from functools import partial
from itertools import compress, islice, repeat
from operator import eq

from comity.formats.resp import OK, array
from comity.formats.resp import integer as number
from comity.store.command import (
    INSERT_ACCESS,
    METADATA_ACCESS,
    ONE_KEY,
    READ_ACCESS,
    TWO_KEYS,
    UPDATE_ACCESS,
    command,
    move_events,
    mpop_events,
)
from comity.store.compat.arguments import (
    NO_SUCH_KEY,
    integer,
    integer_at_least,
    recurring_integer,
    syntax_error,
)
from comity.store.compat.replies import ZERO, bulk
from comity.store.errors import CommandError
from comity.store.old_formats import (
    WITH_COLLECTIONS,
    WITH_CORRECTED_REPLIES,
    WITH_ENTRY_FORMATS,
    WITH_LARGE_COLLECTIONS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.elements import (
    MIN_BULK_FRAMING_BYTES,
    charge_removal,
    charge_returned_element,
    charge_returned_elements,
    check_count,
    check_removal,
    split_numkeys,
    strings_reply,
)
from comity.store.types.lists import drafts
from comity.store.values.tree import Tree
from comity.store.values.value import LIST, Value

SLOW_ON_LONG_LIST = "the element is far from both ends of a long list"
SCAN_STEP_ELEMENTS = 128
"""A search reads this many elements at a time."""
READ_AHEAD_FACTOR = 16
"""A search that lacks rows of a `PartialTree` asks for this many times as much as it has searched."""
COMPARISONS_PER_VISIT = 16
"""From format 10 on, searching this many elements counts as scanning one, because it takes as long."""
SIDES = (b"LEFT", b"RIGHT")
OUT_OF_RANGE = b"ERR index out of range"
NOT_POSITIVE = b"ERR value is out of range, must be positive"


def list_tree(ctx: CommandContext, key: bytes) -> Tree | None:
    """Return the tree of a list for reading, or None if the key does not exist."""
    value = ctx.value(key, LIST)
    return None if value is None else value.trees[0]


def _push(ctx: CommandContext, key: bytes, element: bytes, left: bool) -> int:
    """Add one element at the head (`left`) or the tail of a list, and return the new length."""
    value = ctx.for_update(key, LIST)
    length = value.trees[0].push(element, left)
    ctx.save(key, value)
    if ctx.blocked_keys:
        ctx.signal_ready(key)
    return length


def _push_command(left: bool, ctx: CommandContext, args: list[bytes]) -> bytes:
    """LPUSH and RPUSH: add elements one after another at the head (`left`) or the tail of a list."""
    if len(args) == 3:
        return b":%d\r\n" % _push(ctx, args[1], args[2], left)
    value = ctx.for_update(args[1], LIST)
    value.trees[0].extend(args, left=left, start=2)
    ctx.save(args[1], value)
    ctx.signal_ready(args[1])
    return number(len(value.trees[0]))


def _push_if_exists(left: bool, ctx: CommandContext, args: list[bytes]) -> bytes:
    """LPUSHX and RPUSHX: add elements to a list if it exists."""
    return ZERO if list_tree(ctx, args[1]) is None else _push_command(left, ctx, args)


def pop_one(ctx: CommandContext, key: bytes, value: Value, left: bool) -> bytes:
    """Remove and return the first or last element of the list `value`, which is stored at `key`."""
    if value.epoch != ctx.rows.epoch:
        value = value.writable()
    element: bytes = value.trees[0].pop(left, charge_returned_element, ctx)
    ctx.save(key, value)
    return element


def pop(ctx: CommandContext, key: bytes, count: int, left: bool) -> list[bytes]:
    """Remove and return up to `count` elements from one end of a list, outermost first. The list
    must exist.
    """
    value = ctx.for_update(key, LIST)
    if count == 1:
        return [pop_one(ctx, key, value, left)]
    tree = value.trees[0]
    size = len(tree)
    count = check_removal(ctx, min(count, size))
    start, stop = (0, count) if left else (size - count, size)
    found = tree.span_values(start, stop)
    charge_returned_elements(ctx, found, MIN_BULK_FRAMING_BYTES)
    value.trim(*((stop, size) if left else (0, start)))
    ctx.save(key, value)
    return found if left else found[::-1]


def _pop_command(left: bool, ctx: CommandContext, args: list[bytes]) -> bytes:
    """LPOP and RPOP: remove and return the first or last elements of a list."""
    if len(args) == 2:
        value = ctx.value(args[1], LIST)
        return ctx.null if value is None else bulk(pop_one(ctx, args[1], value, left))
    if len(args) > 3:
        raise CommandError(b"ERR wrong number of arguments for '%b' command" % args[0].lower())
    count = integer_at_least(args[2], NOT_POSITIVE)
    if list_tree(ctx, args[1]) is None:
        return ctx.null_array
    found = pop(ctx, args[1], count, left) if count else []
    return strings_reply(ctx, len(found), [found])


def llen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LLEN: count the elements of a list."""
    value = ctx.value(args[1], LIST)
    return ZERO if value is None else b":%d\r\n" % len(value.trees[0])


def lindex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LINDEX: return the element at a position."""
    tree = list_tree(ctx, args[1])
    if tree is None:
        return ctx.null
    place = integer(args[2])
    place += len(tree) if place < 0 else 0
    return bulk(tree.at(place)[1]) if 0 <= place < len(tree) else ctx.null


def lset(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LSET: replace the element at a position."""
    if list_tree(ctx, args[1]) is None:
        raise CommandError(NO_SUCH_KEY)
    place = integer(args[2])
    value = ctx.for_update(args[1], LIST)
    tree = value.trees[0]
    place += len(tree) if place < 0 else 0
    if not 0 <= place < len(tree):
        raise CommandError(OUT_OF_RANGE)
    tree.set(place, args[3])
    ctx.save(args[1], value)
    return OK


def clamp_index_range(size: int, start: int, end: int) -> tuple[int, int]:
    """Convert Redis's inclusive and possibly negative indexes to a range [start, stop) within `size`."""
    start = max(0, start + size if start < 0 else start)
    end = min(size - 1, end + size if end < 0 else end)
    return (start, end + 1) if start <= end else (0, 0)


def lrange(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LRANGE: list the elements between two positions."""
    start, end = integer(args[2]), integer(args[3])
    tree = list_tree(ctx, args[1])
    if tree is None:
        return b"*0\r\n"
    start, stop = clamp_index_range(len(tree), start, end)
    return strings_reply(ctx, stop - start, (values for _, values in tree.spans(start, stop)) if stop else ())


def ltrim(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LTRIM: trim a list to a range."""
    start, end = integer(args[2]), integer(args[3])
    if list_tree(ctx, args[1]) is None:
        return OK
    value = ctx.for_update(args[1], LIST)
    tree = value.trees[0]
    start, stop = clamp_index_range(len(tree), start, end)
    if not stop:
        ctx.delete(args[1])
    elif stop - start < len(tree):
        value.trim(start, stop)
        ctx.save(args[1], value)
    return OK


def _matches(tree: Tree, element: bytes, backwards: bool, length: int) -> Iterator[int]:
    """Yield the positions of an element among the first or last `length` ones, from that end inwards."""
    size = reach = len(tree)
    for done in range(0, length, SCAN_STEP_ELEMENTS):
        step = min(SCAN_STEP_ELEMENTS, length - done)
        start = size - done - step if backwards else done
        values = tree.span_values(start, start + step)
        if element in values:
            found = list(compress(range(start, size), map(eq, values, repeat(element))))
            yield from reversed(found) if backwards else found
        if len(values) < step and done >= (reach := min(reach, READ_AHEAD_FACTOR * done)):
            return


def _charge_comparisons(ctx: CommandContext, count: int) -> None:
    charge_removal(ctx, count if ctx.format < WITH_WHOLE_REQUESTS else 1 + count // COMPARISONS_PER_VISIT)


def _find(
    ctx: CommandContext,
    tree: Tree,
    element: bytes,
    count: int,
    *,
    backwards: bool = False,
    maxlen: int = 0,
    removes: bool = False,
) -> list[int]:
    """Return the first `count` positions of an element, searching `maxlen` elements from one end. For both, 0
    means no limit.
    """
    size = len(tree)
    length = min(maxlen or size, size)
    if ctx.format < WITH_ENTRY_FORMATS:
        ctx.charge_visits(size)
        found = _all_positions_before_format_8(ctx, tree, element, backwards)
        return [at for at in found if (size - at if backwards else at + 1) <= length][: count or None]
    ctx.charge_visits(0)
    if count == 1 and length == size and tree.root.counts is None:  # One match in a short list.
        values = tree.root.values[::-1] if backwards else tree.root.values
        try:
            skipped = values.index(element)
        except ValueError:
            _charge_comparisons(ctx, size)
            return []
        _charge_comparisons(ctx, skipped + 1)
        return [size - 1 - skipped if backwards else skipped]
    # Earlier formats checked the number of matches before each leaf, and so accepted one more leaf of them.
    slack = 0 if ctx.format >= WITH_LARGE_COLLECTIONS else ctx.limits.node_entries
    limit = size if removes and not slack else ctx.max_elements + slack + 1
    found = list(islice(_matches(tree, element, backwards, length), min(count or limit, limit)))
    if count and len(found) == count:
        length = size - found[-1] if backwards else found[-1] + 1
    _charge_comparisons(ctx, length)
    (check_removal if removes else check_count)(ctx, len(found) - slack)
    return found


def _all_positions_before_format_8(
    ctx: CommandContext, tree: Tree, element: bytes, backwards: bool
) -> list[int]:
    """Return all positions of an element. Raise `CommandError` for too many matches, under the rule for log
    entries before format 8.
    """
    found: list[int] = []
    position = 0
    for _, values in tree.spans():
        check_count(ctx, len(found))
        if element in values:
            found += [position + at for at, each in enumerate(values) if each == element]
        position += len(values)
    return found[::-1] if backwards else found


def lrem(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LREM: remove the elements that equal a value."""
    count = recurring_integer(args[2])
    value = ctx.value(args[1], LIST)
    if value is None:
        return ZERO
    found = _find(ctx, value.trees[0], args[3], abs(count), backwards=count < 0, removes=True)
    if found:
        value = value.writable()
        value.trees[0].remove_at(found[::-1] if count < 0 else found)
        ctx.save(args[1], value)
    return b":%d\r\n" % len(found)


def linsert(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LINSERT: insert an element before or after another."""
    where = args[2].upper()
    if where not in (b"BEFORE", b"AFTER"):
        raise syntax_error()
    tree = list_tree(ctx, args[1])
    if tree is None:
        return ZERO
    found = _find(ctx, tree, args[3], 1)
    if not found:
        return b":-1\r\n"
    value = ctx.for_update(args[1], LIST)
    value.trees[0].insert(found[0] + (where == b"AFTER"), args[4])
    ctx.save(args[1], value)
    return number(len(value.trees[0]))


def lpos(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LPOS: return the index of matching elements."""
    given = {b"RANK": 1, b"COUNT": 1, b"MAXLEN": 0}
    several = False
    for at in range(3, len(args), 2):
        name = args[at].upper()
        if name not in given or at + 1 == len(args):
            raise syntax_error()
        if name == b"RANK":
            given[name] = integer(args[at + 1])
        else:
            given[name] = integer_at_least(args[at + 1], b"ERR %b can't be negative" % name)
        several |= name == b"COUNT"
        if name == b"RANK" and not given[name]:
            raise CommandError(
                b"ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use "
                b"negative to start from the end of the list"
            )
        if name == b"RANK" and given[name] == -(1 << 63):
            raise CommandError(
                b"ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"
            )
    rank, count, maxlen = given[b"RANK"], given[b"COUNT"], given[b"MAXLEN"]
    tree = list_tree(ctx, args[1])
    found: list[int] = []
    if tree is not None:
        skipped = abs(rank) - 1
        wanted = skipped + count if count else 0
        found = _find(ctx, tree, args[2], wanted, backwards=rank < 0, maxlen=maxlen)[skipped:]
    if several:
        return array([number(place) for place in (found[:count] if count else found)])
    return number(found[0]) if found else ctx.null


def _parse_is_left(word: bytes) -> bool:
    side = word.upper()
    if side not in SIDES:
        raise syntax_error()
    return side == b"LEFT"


def _move(ctx: CommandContext, source: bytes, target: bytes, taken_left: bool, put_left: bool) -> bytes:
    value = ctx.value(source, LIST)
    if value is None:
        return ctx.null
    ctx.value(target, LIST)  # Raise WRONGTYPE before anything is popped.
    if source == target and len(value.trees[0]) == 1 and ctx.format >= WITH_CORRECTED_REPLIES:
        # Popping first would delete the key, and its TTL with it.
        _push(ctx, source, value.trees[0].span_values()[0], put_left)
        return bulk(pop_one(ctx, source, ctx.for_update(source, LIST), taken_left))
    element = pop_one(ctx, source, value, taken_left)
    _push(ctx, target, element, put_left)
    return bulk(element)


def lmove(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LMOVE: pop an element from one list and push it to another."""
    return _move(ctx, args[1], args[2], _parse_is_left(args[3]), _parse_is_left(args[4]))


def rpoplpush(ctx: CommandContext, args: list[bytes]) -> bytes:
    """RPOPLPUSH: move the last element of a list to the beginning of another."""
    return _move(ctx, args[1], args[2], taken_left=False, put_left=True)


def parse_pop_count(options: list[bytes]) -> int:
    """Parse the optional trailing COUNT of LMPOP and ZMPOP."""
    if not options:
        return 1
    if len(options) != 2 or options[0].upper() != b"COUNT":
        raise syntax_error()
    return integer_at_least(options[1], b"ERR count should be greater than 0", minimum=1)


def lmpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LMPOP: pop elements from the first non-empty list."""
    keys, rest = split_numkeys(args, 1)
    if not rest:
        raise syntax_error()
    left, count = _parse_is_left(rest[0]), parse_pop_count(rest[1:])
    for key in keys:
        if list_tree(ctx, key) is not None:
            found = pop(ctx, key, count, left)
            return array([bulk(key), strings_reply(ctx, len(found), [found])])
    return ctx.null_array


def lmove_events(change: KeyChange) -> list[str]:
    """The `Command.event` of LMOVE and BLMOVE."""
    source, destination = (side.lower()[:1].decode() for side in change.args[3:5])
    return move_events(f"{source}pop", f"{destination}push")(change)


# fmt: off
COMMANDS = (
    *(command(
        f"{side}PUSH key element...", -3, "write denyoom fast", partial(_push_command, side == "L"), "list",
        "1.0.0", f"{verb} elements to a list", key=ONE_KEY, access=INSERT_ACCESS, script=script,
        complexity="O(N) in the number of elements given", min_format=WITH_COLLECTIONS,
    ) for side, verb, script in (("L", "Prepend", drafts.LPUSH), ("R", "Append", drafts.RPUSH))),
    *(command(
        f"{name}X key element...", -3, "write denyoom fast", partial(_push_if_exists, name == "LPUSH"),
        "list", "2.2.0", f"{verb} elements to a list if it exists", key=ONE_KEY, access=INSERT_ACCESS,
        complexity="O(N) in the number of elements given", min_format=WITH_COLLECTIONS, event=name.lower(),
    ) for name, verb in (("LPUSH", "Prepend"), ("RPUSH", "Append"))),
    *(command(
        f"{side}POP key [count]", -2, "write fast removes takes_work", partial(_pop_command, side == "L"),
        "list", "1.0.0", f"Remove and return the {end} elements of a list", key=ONE_KEY,
        access=("RW access delete",), complexity="O(N) in the count", min_format=WITH_COLLECTIONS,
        script=script,
    ) for side, end, script in (("L", "first", drafts.LPOP), ("R", "last", drafts.RPOP))),
    command(
        "LLEN key", 2, "readonly fast", llen, "list", "1.0.0", "Count the elements of a list", key=ONE_KEY,
        access=METADATA_ACCESS, min_format=WITH_COLLECTIONS, script=drafts.LLEN,
    ),
    command(
        "LINDEX key index", 3, "readonly", lindex, "list", "1.0.0", "Return the element at a position",
        key=ONE_KEY, access=READ_ACCESS, complexity="O(log N) in the length of the list",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "LSET key index element", 4, "write denyoom", lset, "list", "1.0.0",
        "Replace the element at a position", key=ONE_KEY, access=UPDATE_ACCESS,
        complexity="O(log N) in the length of the list", min_format=WITH_COLLECTIONS,
    ),
    command(
        "LRANGE key start end", 4, "readonly", lrange, "list", "1.0.0",
        "List the elements between two positions", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(log N + M), M the elements listed", min_format=WITH_COLLECTIONS,
    ),
    command(
        "LTRIM key start end", 4, "write removes", ltrim, "list", "1.0.0", "Trim a list to a range",
        key=ONE_KEY, access=("RW delete",), complexity="O(N) in the elements removed",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "LREM key count element", 4, "write removes", lrem, "list", "1.0.0",
        "Remove the elements that equal a value", key=ONE_KEY, access=("RW delete",),
        complexity="O(N) in the length of the list", slow_on=SLOW_ON_LONG_LIST, min_format=WITH_COLLECTIONS,
        script=drafts.LREM,
    ),
    command(
        "LINSERT key {BEFORE|AFTER} pivot element", 5, "write denyoom", linsert, "list", "2.2.0",
        "Insert an element before or after another", key=ONE_KEY, access=INSERT_ACCESS,
        complexity="O(N) in the length of the list", slow_on=SLOW_ON_LONG_LIST, min_format=WITH_COLLECTIONS,
    ),
    command(
        "LPOS key element [RANK rank] [COUNT count] [MAXLEN len]", -3, "readonly", lpos, "list", "6.0.6",
        "Return the index of matching elements", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the length of the list", slow_on=SLOW_ON_LONG_LIST, min_format=WITH_COLLECTIONS,
    ),
    command(
        "LMOVE source destination {LEFT|RIGHT} {LEFT|RIGHT}", 5, "write denyoom takes_work", lmove, "list",
        "6.2.0", "Pop an element from one list and push it to another", key=TWO_KEYS,
        access=("RW access delete", "RW insert"), min_format=WITH_COLLECTIONS, event=lmove_events,
        script=drafts.LMOVE,
    ),
    command(
        "RPOPLPUSH source destination", 3, "write denyoom takes_work", rpoplpush, "list", "1.2.0",
        "Move the last element of a list to the beginning of another", key=TWO_KEYS,
        access=("RW access delete", "RW insert"), min_format=WITH_COLLECTIONS,
        event=move_events("rpop", "lpush"), script=drafts.RPOPLPUSH,
    ),
    command(
        "LMPOP numkeys key... {LEFT|RIGHT} [COUNT count]", -4, "write movablekeys removes takes_work", lmpop,
        "list", "7.0.0", "Pop elements from the first non-empty list", numkeys_at=1,
        access=("RW access delete",), complexity="O(N+M), N keys and M elements", min_format=WITH_COLLECTIONS,
        event=mpop_events,
    ),
)
# fmt: on
