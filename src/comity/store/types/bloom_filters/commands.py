"""The BF.* commands, with the replies and errors of RedisBloom."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from comity.formats.errors import FormatError
from comity.formats.resp import OK, array, boolean, mapping, simple
from comity.formats.resp import integer as number
from comity.store.command import INSERT_ACCESS, METADATA_ACCESS, ONE_KEY, READ_ACCESS, UPDATE_ACCESS, command
from comity.store.compat.arguments import INTEGER_MIN, arity_error, integer_at_least, syntax_error
from comity.store.compat.replies import ZERO, bulk, error, joined_bulks
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_BLOOM_FILTERS
from comity.store.state.context import CommandContext
from comity.store.types.bloom_filters.header import (
    MAX_EXPANSION,
    NON_SCALING,
    PAGE_BYTES,
    SCALING,
    TIGHTENING_RATIO,
    Header,
    decode_header,
    parse_header,
)
from comity.store.types.bloom_filters.scalable import BloomFilter
from comity.store.types.elements import parse_double
from comity.store.values.pages import read_bytes
from comity.store.values.value import BLOOM_FILTER, Value

MAX_CAPACITY = 1 << 30
MAX_ERROR_RATE = 0.25
"""A higher error rate is lowered to this."""
MAX_ITEMS = 10_000
"""The most items in one logged command. A local read has no such limit, since it can run in slices."""
MAX_ITEM_BYTES = 4 << 20
"""The limit on the total size of the items in one command."""
MAX_LOADED_CHUNK_BYTES = 16 << 20
"""The size of RedisBloom's largest chunk."""

FILTER_OVERHEAD_BYTES, LAYER_OVERHEAD_BYTES = 32, 64
"""What BF.INFO adds to the size of the bits, as RedisBloom does."""

NOT_FOUND = b"ERR not found"
FULL = b"ERR non scaling filter is full"
BAD_DATA = b"ERR received bad data"
TOO_MANY_ITEMS = b"ERR more than %d items or %d bytes at once; send fewer at a time" % (
    MAX_ITEMS,
    MAX_ITEM_BYTES,
)


@dataclass
class _Options:
    """The parameters of a new filter. The defaults are RedisBloom's."""

    error_rate: float = 0.01
    capacity: int = 100
    expansion: int = 2
    scales: bool = True

    def create(self, ctx: CommandContext) -> BloomFilter:
        """Return an empty filter, or raise `LimitError`."""
        scales = self.scales and self.expansion > 0
        created = BloomFilter(ctx, Header(SCALING if scales else NON_SCALING, self.expansion, []))
        error_rate = min(self.error_rate, MAX_ERROR_RATE)
        created.add_layer(self.capacity, error_rate * TIGHTENING_RATIO if scales else error_rate)
        return created


def _existing(ctx: CommandContext, key: bytes) -> Value:
    value = ctx.value(key, BLOOM_FILTER)
    if value is None:
        raise CommandError(NOT_FOUND)
    return value


def _integer(text: bytes, error_text: bytes) -> int:
    return integer_at_least(text, error_text, INTEGER_MIN)


def _check_items(ctx: CommandContext, items: list[bytes]) -> None:
    if (len(items) > MAX_ITEMS and not ctx.is_local_read) or sum(map(len, items)) > MAX_ITEM_BYTES:
        raise LimitError(TOO_MANY_ITEMS)


# -- creating and adding


def reserve(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.RESERVE: create an empty filter."""
    if len(args) > 7:
        raise arity_error(args[0])
    options = _Options(parse_double(args[2], b"ERR bad error rate"))
    if not 0 < options.error_rate < 1:
        raise CommandError(b"ERR error rate must be in the range (0.000000, 1.000000)")
    options.capacity = _integer(args[3], b"ERR bad capacity")
    if not 0 < options.capacity <= MAX_CAPACITY:
        raise CommandError(b"ERR capacity must be in the range [1, %d]" % MAX_CAPACITY)
    words, expands = iter(args[4:]), False
    for word in map(bytes.upper, words):
        if word == b"NONSCALING":
            options.scales = False
        elif word != b"EXPANSION":
            raise syntax_error()
        elif (text := next(words, None)) is None:
            raise CommandError(b"ERR no expansion")
        else:
            options.expansion = _integer(text, b"ERR bad expansion")
            expands = options.expansion != 0
    if expands and not options.scales:
        raise CommandError(b"Nonscaling filters cannot expand")
    if not 0 <= options.expansion <= MAX_EXPANSION:
        raise CommandError(b"ERR expansion must be in the range [0, %d]" % MAX_EXPANSION)
    if ctx.value(args[1], BLOOM_FILTER) is not None:
        raise CommandError(b"ERR item exists")
    options.create(ctx).save(args[1])
    return OK


def _add_items(ctx: CommandContext, key: bytes, items: list[bytes], options: _Options | None) -> list[bytes]:
    """Add items, to a filter that is created with `options` if it is missing. Return a reply for each, up to
    the first for which there is no room.
    """
    _check_items(ctx, items)
    if options is not None and ctx.value(key, BLOOM_FILTER) is None:
        bloom_filter = options.create(ctx)
    else:
        bloom_filter = BloomFilter.of(ctx, _existing(ctx, key))
    replies = []
    for item in items:
        is_new = bloom_filter.add(item)
        if is_new is None:
            replies.append(error(FULL))
            break
        replies.append(boolean(is_new, ctx.protocol))
    bloom_filter.save(key)
    return replies


def add(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.ADD: add an item, and return whether it is new."""
    return _add_items(ctx, args[1], args[2:], _Options())[0]


def madd(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.MADD: add items, and return whether each is new."""
    return array(_add_items(ctx, args[1], args[2:], _Options()))


def insert(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.INSERT: add items, with options for creating the filter."""
    options, creates = _Options(), True
    words = iter(args[2:])
    for word in map(bytes.upper, words):
        if word == b"ITEMS":
            break
        if word == b"NOCREATE":
            creates = False
        elif word == b"NONSCALING":
            options.scales = False
        else:
            _parse_insert_option(word, words, options)
    items = list(words)
    if not items:
        raise arity_error(args[0])
    return array(_add_items(ctx, args[1], items, options if creates else None))


def _parse_insert_option(name: bytes, words: Iterator[bytes], options: _Options) -> None:
    if name not in (b"ERROR", b"CAPACITY", b"EXPANSION"):
        raise CommandError(b"Unknown argument received")
    text = next(words, None)
    if text is None:
        raise arity_error(b"BF.INSERT")
    error_text = b"Bad error rate" if name == b"ERROR" else b"Bad " + name.lower()
    if name == b"ERROR":
        options.error_rate = parse_double(text, error_text)
        is_valid = 0 < options.error_rate < 1
    elif name == b"CAPACITY":
        options.capacity = _integer(text, error_text)
        is_valid = 0 < options.capacity <= MAX_CAPACITY
    else:
        options.expansion = _integer(text, error_text)
        is_valid = 0 <= options.expansion <= MAX_EXPANSION
    if not is_valid:
        raise CommandError(error_text)


# -- reading


def _test_items(ctx: CommandContext, key: bytes, items: list[bytes]) -> list[bytes]:
    """Return a reply for each item. As in RedisBloom, a key of another type contains none."""
    _check_items(ctx, items)
    cell = ctx.cell(key)
    if cell is None or cell[VALUE].__class__ is not Value or cell[VALUE].kind is not BLOOM_FILTER:
        return [boolean(False, ctx.protocol)] * len(items)
    bloom_filter = BloomFilter.of(ctx, cell[VALUE])
    replies = []
    for item in items:
        if len(items) > MAX_ITEMS:
            ctx.rows.step()
        replies.append(boolean(item in bloom_filter, ctx.protocol))
    bloom_filter.charge_work()
    return replies


def exists(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.EXISTS: return whether an item may have been added."""
    return _test_items(ctx, args[1], args[2:])[0]


def mexists(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.MEXISTS: return whether each item may have been added."""
    return array(_test_items(ctx, args[1], args[2:]))


def card(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.CARD: return the number of items that were added as new."""
    value = ctx.value(args[1], BLOOM_FILTER)
    return ZERO if value is None else number(decode_header(value.metadata).items)


def info(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.INFO: return all properties of a filter, or one."""
    if len(args) > 3:
        raise arity_error(args[0])
    header = decode_header(_existing(ctx, args[1]).metadata)
    size = header.size_bytes + FILTER_OVERHEAD_BYTES + LAYER_OVERHEAD_BYTES * len(header.layers)
    expansion = number(header.expansion) if header.options == SCALING else ctx.null
    properties = {
        b"CAPACITY": (simple("Capacity"), number(sum([layer.capacity for layer in header.layers]))),
        b"SIZE": (simple("Size"), number(size)),
        b"FILTERS": (simple("Number of filters"), number(len(header.layers))),
        b"ITEMS": (simple("Number of items inserted"), number(header.items)),
        b"EXPANSION": (simple("Expansion rate"), expansion),
    }
    if len(args) == 2:
        return mapping(list(properties.values()), ctx.protocol)
    chosen = properties.get(args[2].upper())
    if chosen is None:
        raise CommandError(b"Invalid information value")
    return mapping([chosen], 3) if ctx.protocol == 3 else array([chosen[1]])


def debug(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.DEBUG: describe each layer of a filter."""
    header = decode_header(_existing(ctx, args[1]).metadata)
    lines = [b"size:%d" % header.items] + [
        b"bytes:%d bits:%d hashes:%d hashwidth:64 capacity:%d size:%d ratio:%g"
        % (layer.size_bytes, layer.bits, layer.hashes, layer.capacity, layer.items, layer.error_rate)
        for layer in header.layers
    ]
    return b"*%d\r\n%b" % (len(lines), joined_bulks(lines))


# -- copying in chunks

CHUNK_BYTES = 512 << 10
"""The size of the largest chunk that BF.SCANDUMP returns."""


def next_chunk(value: Value, cursor: int) -> tuple[int, bytes]:
    """Return the next cursor and the chunk at `cursor`, or (0, b"") after the last chunk.

    The chunk at 0 is the header. Any other cursor is an offset into the bits, counted in bytes from 1. No
    chunk spans two layers.
    """
    if cursor == 0:
        return 1, value.metadata
    size = min(CHUNK_BYTES, _rest_of_layer(decode_header(value.metadata), cursor - 1))
    if not size:
        return 0, b""
    return cursor + size, read_bytes(value.trees[0], PAGE_BYTES, cursor - 1, cursor - 1 + size)


def _rest_of_layer(header: Header, offset: int) -> int:
    """Return the number of bytes from `offset` to the end of its layer, or 0 if it is in none."""
    for layer in header.layers:
        if 0 <= offset < layer.size_bytes:
            return layer.size_bytes - offset
        offset -= layer.size_bytes
    return 0


def scandump(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.SCANDUMP: return the next cursor, and a chunk for BF.LOADCHUNK."""
    value = _existing(ctx, args[1])
    cursor, chunk = next_chunk(value, _integer(args[2], b"Second argument must be numeric"))
    return array([number(cursor), bulk(chunk)])


def loadchunk(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BF.LOADCHUNK: create a filter from its header, or overwrite some of its bits."""
    key, cursor, chunk = args[1], _integer(args[2], b"ERR Second argument must be numeric"), args[3]
    if cursor == 1 and ctx.value(key, BLOOM_FILTER) is None:
        try:
            bloom_filter = BloomFilter(ctx, parse_header(chunk))
        except FormatError as problem:
            raise CommandError(b"%b: %b" % (BAD_DATA, str(problem).encode())) from None
        bloom_filter.check_size()
    else:
        bloom_filter = BloomFilter.of(ctx, _existing(ctx, key))
        if cursor < max(1, len(chunk)):
            raise CommandError(BAD_DATA)
        start = cursor - 1 - len(chunk)  # The cursor is the one that follows the chunk.
        room = _rest_of_layer(bloom_filter.header, start)
        if not room:
            raise CommandError(b"ERR invalid offset - no link found")
        if len(chunk) > room:
            raise CommandError(b"ERR invalid chunk - Too big for current filter")
        if len(chunk) > MAX_LOADED_CHUNK_BYTES:
            raise LimitError(b"ERR a chunk can have at most %d bytes" % MAX_LOADED_CHUNK_BYTES)
        ctx.charge_bytes(len(chunk))
        bloom_filter.pages.overwrite(start, chunk)
    bloom_filter.save(key)
    return OK


_command = partial(command, group="bf", since="1.0.0", key=ONE_KEY, min_format=WITH_BLOOM_FILTERS)
_PER_ITEM = "O(K) for each item, where K is the number of hashes in all sub-filters"

# fmt: off
COMMANDS = (
    _command(
        "BF.RESERVE key error-rate capacity [EXPANSION expansion] [NONSCALING]", -4,
        "write denyoom fast unpredictable", reserve, summary="Create an empty Bloom filter",
        access=INSERT_ACCESS, event="bloom.reserve",
    ),
    _command(
        "BF.ADD key item", 3, "write denyoom unpredictable", add,
        summary="Add an item to a Bloom filter, which is created if it is missing",
        access=INSERT_ACCESS, complexity=_PER_ITEM, event="bloom.add",
    ),
    _command(
        "BF.MADD key item...", -3, "write denyoom unpredictable", madd,
        summary="Add items to a Bloom filter, which is created if it is missing",
        access=INSERT_ACCESS, complexity=_PER_ITEM, event="bloom.add",
    ),
    _command(
        "BF.INSERT key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] "
        "{ITEMS} item...", -4, "write denyoom unpredictable", insert,
        summary="Add items to a Bloom filter, with options for creating it",
        access=INSERT_ACCESS, complexity=_PER_ITEM, event="bloom.add",
    ),
    _command(
        "BF.EXISTS key item", 3, "readonly fast unpredictable", exists,
        summary="Return whether an item may be in a Bloom filter", access=READ_ACCESS, complexity=_PER_ITEM,
    ),
    _command(
        "BF.MEXISTS key item...", -3, "readonly fast unpredictable", mexists,
        summary="Return whether each item may be in a Bloom filter", access=READ_ACCESS, complexity=_PER_ITEM,
    ),
    _command(
        "BF.CARD key", 2, "readonly fast", card, since="2.4.4",
        summary="Return the number of items that were added to a Bloom filter", access=METADATA_ACCESS,
    ),
    _command(
        "BF.INFO key [CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION]", -2, "readonly fast", info,
        summary="Return the properties of a Bloom filter", access=METADATA_ACCESS,
    ),
    _command(
        "BF.DEBUG key", 2, "readonly fast unpredictable", debug,
        summary="Describe the sub-filters of a Bloom filter", access=METADATA_ACCESS,
    ),
    _command(
        "BF.SCANDUMP key iterator", 3, "readonly unpredictable", scandump,
        summary="Return a chunk of a Bloom filter", access=READ_ACCESS,
        complexity="O(N) in the size of the chunk",
    ),
    _command(
        "BF.LOADCHUNK key iterator chunk", 4, "write denyoom unpredictable", loadchunk,
        summary="Restore a chunk that BF.SCANDUMP has returned", access=UPDATE_ACCESS,
        complexity="O(N) in the size of the chunk", event="bloom.loadchunk",
    ),
)
# fmt: on
