"""How lists are encoded, rebuilt and shown outside the store."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count

from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import LISTPACK_COUNT, ZIPLIST_COUNT, ziplist
from comity.store.rdb.reading import Decoder, Reader, counted, packed
from comity.store.rdb.writing import length, strings
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    PAGE_ELEMENTS,
    Call,
    Copying,
    Digest,
    Page,
    Preview,
    Source,
    SourceReader,
    Words,
)
from comity.store.types.digests import elements_in, sum_of
from comity.store.types.element_transfer import Elements
from comity.store.types.previews import indexed_page, position, shown
from comity.store.values.packing import PackedList
from comity.store.values.value import LIST, Value, new_value

LISTPACK_BYTES_BY_SETTING = {-1: 4096, -2: 8192, -3: 16384, -4: 32768, -5: 65536}
"""The byte limit of a listpack for each negative value of `list-max-listpack-size`."""


def encoding_name(value: Value, limits: Mapping[str, int]) -> bytes:
    """See `DataType.encoding_name`."""
    tree, limit = value.trees[0], max(-5, limits["list-max-listpack-size"]) or 1
    if limit > 0:
        return b"listpack" if len(tree) <= limit else b"quicklist"
    room = LISTPACK_BYTES_BY_SETTING[limit]
    for _, values in tree.spans():
        room -= sum([len(each) + 2 for each in values])
        if room < 0:
            return b"quicklist"
    return b"listpack"


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    yield from (b"\1", length(len(value.trees[0])))
    for _, values in value.trees[0].spans():
        yield strings(values)


def _quicklist(unpack: Callable[[Reader], Iterable[bytes]], count_at: slice, *, has_kinds: bool) -> Decoder:
    """Return the decoder of a series of packed nodes, whose headers have their lengths at `count_at`. With
    `has_kinds`, a node may instead be one plain element.
    """

    def is_plain(reader: Reader) -> bool:
        return has_kinds and reader.number() == 1

    def node_length(reader: Reader) -> int:
        plain, head = is_plain(reader), reader.string_head(count_at.stop)
        return 1 if plain else int.from_bytes(head[count_at], "little")

    def decode(reader: Reader) -> Iterator[Iterable[bytes]]:
        nodes = range(reader.item_count())
        reader.check_count_ahead(lambda ahead: sum(node_length(ahead) for _ in nodes))
        for _ in nodes:
            yield [reader.string()] if is_plain(reader) else unpack(reader)

    return decode


def new_list(ctx: CommandContext, found: PackedList[bytes]) -> Value:
    """Return a list of the elements."""
    return new_value(LIST, ctx.rows).fill(([], found))


def _range(key: bytes, start: int, size: int = PAGE_ELEMENTS) -> Words:
    return b"LRANGE", key, b"%d" % start, b"%d" % (start + size - 1)


def _source_commands(source: Source, key: bytes) -> Iterator[Words]:
    size = source.page_elements(key)
    for start in count(0, size):
        page = source.call(_range(key, start, size))
        yield from ELEMENTS.commands(key, page)
        if len(page) < size:
            return


def _digest(commands: Iterable[Words]) -> Digest:
    return Digest(sum_of(enumerate(elements_in(commands))))


async def _read_page(call: Call, key: bytes, cursor: bytes, size: int) -> Page:
    start = position(cursor)
    found = await call(*_range(key, start, size + 1))
    return indexed_page([{"value": shown(element)} for element in found], start, size)


ELEMENTS = Elements(1, lambda _, values: values, lambda key, found: [b"RPUSH", key, *found], new_list)
RDB_CODECS = ELEMENTS.codecs(
    {
        1: counted(lambda reader: [reader.string()]),
        10: packed(ziplist),
        14: _quicklist(lambda reader: ziplist(reader.string()), ZIPLIST_COUNT, has_kinds=False),
        18: _quicklist(Reader.listpack, LISTPACK_COUNT, has_kinds=True),
    }
)
SOURCE_READER = SourceReader(lambda key, replies: None if replies else _range(key, 0), _source_commands)
PREVIEW = Preview(b"LLEN", ("element", "elements"), {"Index": "text", "Value": "data"}, _read_page)
COPYING = Copying(_digest, has_portable_rebuild=True, has_fixed_encodings=True)
