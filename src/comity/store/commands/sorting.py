"""SORT, which orders the elements of a list, set or sorted set by value or by other keys."""

from collections.abc import Iterable, Sequence
from itertools import islice, pairwise

import msgspec

from comity.formats.resp import integer as number
from comity.store.command import ONE_KEY, READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_REPLIES
from comity.store.state.context import WRONG_TYPE, CommandContext
from comity.store.types.elements import (
    array_reply,
    check_count,
    parse_score,
    stepwise,
)
from comity.store.types.hashes.transfer import field_of
from comity.store.types.large_sort import first_sorted
from comity.store.types.lists.transfer import new_list
from comity.store.types.registry import type_of
from comity.store.types.sorted_sets.order import SCORE_BYTES, sortable_score
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.packing import STRINGS, PackedList, Packer
from comity.store.values.paged_string import PagedString, as_string

NOT_A_NUMBER = b"ERR One or more scores can't be converted into double"

_WEIGHTED: Packer[tuple[bool, bytes, bytes]] = Packer(
    msgspec.msgpack.Decoder(list[tuple[bool, bytes, bytes]]).decode,
    lambda items: sum([len(weight) + len(element) for _, weight, element in items]),
)
"""Packs what ALPHA compares: whether an element has a weight, the weight, and the element."""
_LOOKED_UP: Packer[bytes | None] = Packer(
    msgspec.msgpack.Decoder(list[bytes | None]).decode, lambda items: sum(map(len, filter(None, items)))
)
"""Packs the results of GET patterns."""


class _Options:
    """The parsed options of SORT."""

    def __init__(self, args: list[bytes], stores: bool) -> None:
        """Parse the options. `stores` says whether STORE is allowed, which it is not in SORT_RO."""
        self.by_pattern = b"#"
        """The BY pattern. "#" stands for the element itself."""
        self.keeps_order = False
        """Whether any BY pattern lacks a star."""
        self.get_patterns: list[bytes] = []
        self.start, self.count = 0, -1
        self.reverse = self.alphabetic = False
        self.store_key: bytes | None = None
        args = args[::-1]  # noqa: FURB187 - the arguments stay as they are
        while args:
            name = args.pop().upper()
            if name in (b"ASC", b"DESC"):
                self.reverse = name == b"DESC"
            elif name == b"ALPHA":
                self.alphabetic = True
            elif name == b"LIMIT" and len(args) > 1:
                self.start, self.count = integer(args.pop()), integer(args.pop())
            elif name == b"STORE" and args and stores:
                self.store_key = args.pop()
            elif name == b"BY" and args:
                self.by_pattern = args.pop()
                self.keeps_order |= b"*" not in self.by_pattern
            elif name == b"GET" and args:
                self.get_patterns.append(args.pop())
            else:
                raise syntax_error()


def key_patterns(args: Sequence[bytes]) -> list[bytes]:
    """Return the BY and GET patterns through which a SORT may read other keys."""
    pairs = pairwise(args[2:])
    return [pattern for option, pattern in pairs if option.upper() in (b"BY", b"GET") and b"*" in pattern]


def _elements(ctx: CommandContext, key: bytes) -> tuple[PackedList[bytes], bool, bool]:
    """Return (elements, whether the collection is ordered, whether it is ordered by score)."""
    cell = ctx.cell(key)
    if cell is None:
        return PackedList((), STRINGS), True, False
    value = cell[VALUE]
    if (sortable := type_of(value).sortable) is None:
        raise CommandError(WRONG_TYPE)
    ctx.charge_visits(check_count(ctx, len(value.trees[0])))
    elements, ordered, ranked = sortable(ctx, value)
    return PackedList(elements, STRINGS), ordered, ranked


def _resolve_pattern(
    ctx: CommandContext, pattern: bytes, element: bytes, joined: dict[bytes, bytes]
) -> bytes | None:
    """Resolve a BY or GET pattern, such as `weight_*` or `user_*->name`, for one element. `joined` holds the
    paged strings read so far, by key, so that repeated elements share one copy.
    """
    if pattern == b"#":
        return element
    before, star, behind = pattern.partition(b"*")
    if not star:
        return None
    behind, arrow, field = behind.partition(b"->")
    if not field:
        behind += arrow
    key = before + element + behind
    cell = ctx.cell(key)
    if cell is None:
        return None
    if field:
        return field_of(cell[VALUE], field, ctx.now_ms)
    data = as_string(cell[VALUE])
    if not isinstance(data, PagedString):
        return data
    if key not in joined:
        joined[key] = bytes(data)
    return joined[key]


def _sorted(ctx: CommandContext, options: _Options, found: PackedList[bytes]) -> Iterable[bytes]:
    """Sort the elements, and return them at least up to the end of LIMIT."""
    joined: dict[bytes, bytes] = {}
    count = max(0, options.start) + options.count if options.count >= 0 else len(found)
    weighted = (
        (_resolve_pattern(ctx, options.by_pattern, each, joined), each) for each in stepwise(ctx, found)
    )
    if options.alphabetic:
        order = ((weight is not None, weight or b"", element) for weight, element in weighted)
        return (each for _, _, each in first_sorted(order, count, len(found), options.reverse, _WEIGHTED))
    places = (
        sortable_score(0.0 if weight is None else parse_score(ctx, weight, NOT_A_NUMBER)) + element
        for weight, element in weighted
    )
    # Even with a count of 0, a weight that is no number is an error.
    first = first_sorted(places, count or 1, len(found), options.reverse, STRINGS)
    return (place[SCORE_BYTES:] for place in first)


def _selected(ctx: CommandContext, options: _Options, key: bytes) -> PackedList[bytes]:
    """Return the elements within LIMIT, in their final order."""
    found, ordered, ranked = _elements(ctx, key)
    is_corrected = ctx.format >= WITH_CORRECTED_REPLIES
    arranged: Iterable[bytes] = found
    if not options.keeps_order or (
        not is_corrected and (options.by_pattern == b"#" or b"*" in options.by_pattern)
    ):
        arranged = _sorted(ctx, options, found)
    elif not ordered:
        arranged = first_sorted(found, len(found), len(found), packer=STRINGS)
    elif options.reverse and (ranked or is_corrected):
        arranged = reversed(found)
    start = min(max(0, options.start), len(found))
    stop = min(start + options.count, len(found)) if options.count >= 0 else None
    return PackedList(islice(arranged, start, stop), STRINGS)


def sort(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SORT and SORT_RO: sort a list, a set or a sorted set."""
    options = _Options(args[2:], stores=args[0].upper() == b"SORT")
    found = _selected(ctx, options, args[1])
    ctx.charge_visits(check_count(ctx, len(found) * max(1, len(options.get_patterns))))
    joined: dict[bytes, bytes] = {}
    shown: PackedList[bytes] | PackedList[bytes | None] = found
    if options.get_patterns:
        results = (
            _resolve_pattern(ctx, pattern, element, joined)
            for element in stepwise(ctx, found)
            for pattern in options.get_patterns
        )
        shown = PackedList(results, _LOOKED_UP)
    ctx.charge_bytes(shown.size_bytes, ENTRY_BYTES * len(shown))
    if options.store_key is None:
        return array_reply(ctx, len(shown), (ctx.null if each is None else bulk(each) for each in shown))
    ctx.delete(options.store_key)
    if shown:
        stored = found if shown is found else PackedList((each or b"" for each in shown), STRINGS)
        ctx.put(options.store_key, new_list(ctx, stored))
    return number(len(shown))


# fmt: off
_SYNTAX = "key [BY by-pattern] [LIMIT offset count] [{GET get-pattern}...] [ASC|DESC] [ALPHA]"
COMMANDS = (
    command(
        f"SORT {_SYNTAX} [STORE stored]", -2, "write denyoom movablekeys stores reads_any_key unpredictable",
        sort, "generic", "1.0.0", "Sort a list, a set or a sorted set", key=ONE_KEY,
        access=(*READ_ACCESS, "OW update"), complexity="O(N log N) in the elements",
        min_format=WITH_COLLECTIONS, event="sortstore",
    ),
    command(
        f"SORT_RO {_SYNTAX}", -2, "readonly reads_any_key unpredictable", sort, "generic", "7.0.0",
        "Read-only variant of SORT", key=ONE_KEY, access=READ_ACCESS, complexity="O(N log N) in the elements",
        min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
