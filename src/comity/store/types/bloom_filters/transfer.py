"""Moves Bloom filters in and out: as RedisBloom's RDB module type, and as BF.LOADCHUNK commands."""

from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from struct import Struct
from typing import Any, Literal

from comity.formats.errors import FormatError
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_BLOOM_FILTERS
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import BAD_FORMAT
from comity.store.rdb.reading import Reader
from comity.store.rdb.skipping import DOUBLE, END, MODULE, STRING, UNSIGNED, skip_module_fields
from comity.store.rdb.writing import length
from comity.store.state.context import CommandContext
from comity.store.types.bloom_filters.commands import CHUNK_BYTES, next_chunk
from comity.store.types.bloom_filters.header import (
    MAX_FILTER_BYTES,
    MAX_LAYERS,
    OLD_FILTER,
    PAGE_BYTES,
    TOO_LARGE,
    Header,
    Layer,
    decode_header,
)
from comity.store.types.bloom_filters.scalable import MAX_LEADERLESS_BYTES, BloomFilter, size_limit
from comity.store.types.data_type import (
    Call,
    Copying,
    Digest,
    Page,
    RdbValue,
    Replayer,
    Source,
    UnsupportedValueError,
    Words,
)
from comity.store.types.digests import sum_of
from comity.store.types.previews import pairs
from comity.store.values.pages import read_bytes
from comity.store.values.value import BLOOM_FILTER, Value, new_value

MODULE_ID = 0x3016E5A289BEF804
"""The type name `MBbloom--` in six bits per letter, and then the version of its encoding, 4, in ten."""

NEWER_ENCODING = "the Bloom filter has an encoding that is newer than version 4"
UNLOGGED_SETTINGS = "the server does not log the settings with which it creates a Bloom filter"

_PRIME = 2**128 - 159
_DOUBLE = Struct("<d")


def check_copy(ctx: CommandContext, key: bytes, metadata: bytes) -> None:
    """Raise `LimitError` if a filter from another keyspace is too large for this one."""
    if decode_header(metadata).size_bytes > (limit := size_limit(ctx)):
        raise LimitError(
            b"ERR '%b' is a Bloom filter of more than %d bytes, the limit of the replication mode"
            % (key, limit)
        )


# -- RDB


def _unsigned(*numbers: int) -> bytes:
    return b"".join([length(UNSIGNED) + length(number) for number in numbers])


def _double(number: float) -> bytes:
    return length(DOUBLE) + _DOUBLE.pack(number)


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """Encode a filter as RedisBloom does, but without compression."""
    header, start = decode_header(value.metadata), 0
    yield bytes((MODULE,))
    yield length(MODULE_ID) + _unsigned(header.items, len(header.layers), header.options, header.expansion)
    for layer in header.layers:
        yield _unsigned(layer.capacity) + _double(layer.error_rate) + _unsigned(layer.hashes)
        yield _double(layer.bits_per_item) + _unsigned(layer.bits, 0)
        yield length(STRING) + length(layer.size_bytes)
        stop = start + layer.size_bytes
        for offset in range(start, stop, CHUNK_BYTES):
            yield read_bytes(value.trees[0], PAGE_BYTES, offset, min(offset + CHUNK_BYTES, stop))
        yield _unsigned(layer.items)
        start = stop
    yield length(END)


def _read_filter(reader: Reader) -> tuple[Header, list[bytes]]:
    """Read and validate a filter, and return its header and the bits of each layer.

    Raise `FormatError`. After an `UnsupportedValueError`, the reader stands at the tag of a field.
    """

    def unsigned() -> int:
        return reader.field(UNSIGNED).number()

    def double() -> float:
        return float(_DOUBLE.unpack(reader.field(DOUBLE).take(_DOUBLE.size))[0])

    if (module_id := reader.number()) != MODULE_ID:
        raise UnsupportedValueError(OLD_FILTER if module_id < MODULE_ID else NEWER_ENCODING)
    items, layer_count = unsigned(), unsigned()
    if layer_count > MAX_LAYERS:
        raise UnsupportedValueError(f"the Bloom filter has more than {MAX_LAYERS} sub-filters")
    header, arrays = Header(unsigned(), unsigned(), []), []
    for _ in range(layer_count):
        capacity, error_rate, hashes, bits_per_item = unsigned(), double(), unsigned(), double()
        bits, is_rounded = unsigned(), unsigned()
        if is_rounded:
            raise UnsupportedValueError(OLD_FILTER)
        if header.size_bytes + bits // 8 > MAX_FILTER_BYTES:
            raise UnsupportedValueError(TOO_LARGE)
        arrays.append(reader.field(STRING).string())
        if 8 * len(arrays[-1]) != bits:
            raise FormatError("a sub-filter of the Bloom filter has the wrong size")
        header.layers.append(Layer(bits, unsigned(), error_rate, bits_per_item, hashes, capacity))
    header.validate()
    reader.field(END)
    if items != header.items:
        raise FormatError("the Bloom filter has the wrong number of items")
    return header, arrays


class Codec:
    """Reads RedisBloom's module type; see `RdbCodec`."""

    min_format = WITH_BLOOM_FILTERS
    route: Literal["commands"] = "commands"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        """Return the filter in a payload."""
        try:
            header, arrays = _read_filter(reader)
        except UnsupportedValueError as error:
            raise CommandError(b"%b: %b" % (BAD_FORMAT, str(error).encode())) from None
        if reader.offset != len(reader.data):
            raise FormatError("the payload is not exactly one value")
        bloom_filter = BloomFilter(ctx, header)
        bloom_filter.check_size()
        ctx.charge_bytes(header.size_bytes)
        bloom_filter.pages.overwrite(0, b"".join(arrays))
        return bloom_filter.write_to(new_value(BLOOM_FILTER, ctx.rows)).fill()  # This recomputes the sizes.

    def commands(self, value: RdbValue) -> Iterator[Words]:
        """Yield the commands that create a filter. Its header is known only once all of it has been read."""
        try:
            header, arrays = _read_filter(value.reader)
        except UnsupportedValueError:
            if isinstance(value.reader, FileReader):
                skip_module_fields(value.reader)
            raise
        return _load_commands(value.key, _chunks_of_arrays(header, arrays))


# -- BF.LOADCHUNK

Chunk = tuple[int, bytes]
"""A reply of BF.SCANDUMP: the cursor that follows some data, and that data."""


def _chunks_of_arrays(header: Header, arrays: list[bytes]) -> Iterator[Chunk]:
    cursor = 1
    yield cursor, header.encode()
    for array in arrays:
        yield (cursor := cursor + len(array)), array


def _load_commands(key: bytes, chunks: Iterable[Chunk]) -> Iterator[Words]:
    """Yield commands of bounded size that load the chunks into a new filter, whose bits start as zeros."""
    for cursor, data in chunks:
        if cursor == 1:
            yield b"BF.LOADCHUNK", key, b"1", data
            continue
        for offset in range(0, len(data), CHUNK_BYTES):
            part = data[offset : offset + CHUNK_BYTES]
            if part.count(0) < len(part):
                yield b"BF.LOADCHUNK", key, b"%d" % (cursor - len(data) + offset + len(part)), part


def _leaderless_objection(command: Words, mode: str) -> str:
    if command[2] == b"1" and decode_header(command[3]).size_bytes > MAX_LEADERLESS_BYTES:
        return f"Bloom filter too large: the limit in {mode} keyspaces is {MAX_LEADERLESS_BYTES:,} bytes"
    return ""


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """Yield the commands that create a stored filter."""
    return _load_commands(key, _scan(lambda cursor: next_chunk(value, cursor)))


def read_ahead(key: bytes, replies: list[Any]) -> Words | None:
    """Return the read of a filter's header."""
    return None if replies else _scandump(key, 0)


def source_commands(source: Source, key: bytes) -> Iterator[Words]:
    """Yield the commands that create a running server's filter."""
    return _load_commands(key, _scan(lambda cursor: source.call(_scandump(key, cursor))))


def _scandump(key: bytes, cursor: int) -> Words:
    return b"BF.SCANDUMP", key, b"%d" % cursor


def _scan(read: Callable[[int], Chunk]) -> Iterator[Chunk]:
    """Yield the header and the bits that it describes, but not the layers that are added meanwhile."""
    cursor, data = read(0)
    yield cursor, data
    size_bytes = decode_header(data).size_bytes
    while 0 < cursor <= size_bytes:
        cursor, data = read(cursor)
        yield cursor, data


def _replay(database: Replayer, args: list[bytes]) -> bytes:
    """A server takes what a command does not say about a new filter from its own settings."""
    is_new, reply = database.expiry_ms(args[1]) is None, database.run(args)
    if database.can_reread or (is_new and not _has_all_parameters(args)):
        database.doubt(args[1], UNLOGGED_SETTINGS)
    return reply


def _has_all_parameters(args: list[bytes]) -> bool:
    options = set(takewhile(b"ITEMS".__ne__, map(bytes.upper, args[2:])))
    has_size = args[0] == b"BF.RESERVE" or (args[0] == b"BF.INSERT" and {b"CAPACITY", b"ERROR"} <= options)
    return args[0] == b"BF.LOADCHUNK" or (has_size and not options.isdisjoint((b"EXPANSION", b"NONSCALING")))


def _digest(commands: Iterable[Words]) -> Digest:
    """Take the bits as one number, because chunks end anywhere and those with only zeros are left out."""
    total = 0
    for _, _, cursor, data in commands:
        if cursor == b"1":
            total += sum_of([data])
        else:  # The cursor follows the data.
            total += int.from_bytes(data, "little") % _PRIME * pow(256, int(cursor) - len(data), _PRIME)
    return Digest(total % _PRIME)


async def read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    """Return the properties of a filter for the key browser. Its items cannot be listed."""
    found = await call(b"BF.INFO", key)
    rows = [{"property": name.decode(), "value": each} for name, each in pairs(found) if each is not None]
    return rows, None


COPYING = Copying(
    _digest,
    optional=((b"BF.LOADCHUNK", "BF.LOADCHUNK, which needs Redis's Bloom filter module"),),
    leaderless_objection=_leaderless_objection,
    replay=_replay,
)
