"""The transfer of hashes, lists, sets and sorted sets, each of which is a flat sequence of elements."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any, Literal, NamedTuple

from comity.formats.errors import FormatError
from comity.formats.versions import FIRST
from comity.store.old_formats import WITH_LARGE_COLLECTIONS
from comity.store.rdb.reading import Decoder, Reader
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    PAGE,
    Edited,
    RdbCodec,
    RdbType,
    RdbValue,
    Source,
    SourceReader,
    Words,
)
from comity.store.types.elements import check_count, check_decoded, members_of
from comity.store.types.small_order import inserted
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.packing import STRINGS, PackedList
from comity.store.values.value import Value

CHUNK_ELEMENTS = 2000
CHUNK_BYTES = 512 << 10
"""A command ends once it has `CHUNK_ELEMENTS` elements or this many bytes of them."""


class Elements(NamedTuple):
    """One type's elements, in the order of RDB files: fields alternate with values, members with scores."""

    width: int
    """The number of elements that describe one item."""
    of_entries: Callable[[list[bytes], list[Any]], list[bytes]]
    """Converts keys and values of the first tree."""
    command: Callable[[bytes, list[bytes]], list[bytes]]
    """Returns the command that adds elements to a key."""
    build: Callable[[CommandContext, PackedList[bytes]], Value]
    """Returns a new value with the elements, or raises `FormatError`."""

    def commands(self, key: bytes, elements: Iterable[bytes]) -> Iterator[Words]:
        """Yield commands of bounded size that add elements to a key."""
        return (self.command(key, chunk) for chunk in chunks(elements, self.width))

    def rebuild(self, key: bytes, value: Value) -> Iterator[Words]:
        """See `DataType.rebuild`."""
        spans = inserted(value, value.trees[0])
        return self.commands(key, chain.from_iterable(self.of_entries(*span) for span in spans))

    def edit_commands(self, removal: bytes, edited: Edited, trees: tuple[int, ...] = (0,)) -> Iterator[Words]:
        """See `DataType.edit_commands`. The items whose keys have changed in one of `trees` are added anew,
        or removed with the command `removal`. Removals come last, because an empty value loses its key.
        """
        tree, places = edited.value.trees[0], edited.changed_keys(*trees)
        items = (
            self.of_entries([each], [tree.get(each)] if tree.has_values else [])
            for each in places
            if each in tree
        )
        yield from self.commands(edited.key, chain.from_iterable(items))
        for chunk in chunks(members_of(place for place in places if place not in tree), 1):
            yield removal, edited.key, *chunk

    def gossip_command(self, key: bytes, places: list[bytes], values: list[Any]) -> list[bytes]:
        """See `DataType.gossip_command`."""
        return self.command(key, self.of_entries(places, values))

    def codecs(self, decoders: Mapping[int, Decoder], min_format: int = FIRST) -> dict[RdbType, RdbCodec]:
        """Return the codecs of RDB types that both flavors share, given their decoders by number."""
        return {RdbType(number): _Codec(self, decode, min_format) for number, decode in decoders.items()}

    def scanner(self, name: bytes) -> SourceReader:
        """Return the reader that copies a value with SSCAN or ZSCAN."""
        return SourceReader(
            partial(first_scan, name),
            lambda source, key: chain.from_iterable(
                self.commands(key, page) for page in scanned_pages(name, source, key)
            ),
        )


class _Codec(NamedTuple):
    elements: Elements
    decode: Decoder
    min_format: int
    route: Literal["either"] = "either"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        found = read_payload(reader, self.decode, self.elements.width, ctx)
        charge_elements(ctx, found, self.elements.width)
        return self.elements.build(ctx, found)

    def commands(self, value: RdbValue) -> Iterator[Words]:
        return self.elements.commands(value.key, chain.from_iterable(self.decode(value.reader)))


def read_payload(
    reader: Reader, decode: Decoder, width: int, ctx: CommandContext | None = None
) -> PackedList[bytes]:
    """Return all elements of a payload, or raise `FormatError`. With `ctx`, stop at a command's limits."""

    def checked_chunks() -> Iterator[list[bytes]]:
        count = size = 0
        for chunk in chunks(chain.from_iterable(decode(reader)), width):
            if ctx is not None:
                count, size = count + len(chunk), size + sum(map(len, chunk))
                check_decoded(ctx, count // width, size)
            yield chunk

    found = PackedList(chain.from_iterable(checked_chunks()), STRINGS)
    reader.expect_end()
    if not found:
        raise FormatError("the value is empty")
    return found


def charge_elements(ctx: CommandContext, found: PackedList[bytes], width: int) -> None:
    """Count the work of restoring items that have `width` elements each."""
    items = len(found) // width
    ctx.charge_visits(
        check_count(ctx, items if ctx.format >= WITH_LARGE_COLLECTIONS else items * min(width, 2))
    )
    ctx.charge_bytes(found.size_bytes, ENTRY_BYTES * len(found))


def distinct(names: list[bytes]) -> list[bytes]:
    """Return the fields or members of a payload, or raise `FormatError` if one is repeated."""
    if len(set(names)) < len(names):
        raise FormatError("a field or member is repeated")
    return names


def chunks(elements: Iterable[bytes], width: int) -> Iterator[list[bytes]]:
    """Yield chunks of bounded size, each with a multiple of `width` elements so that items stay together."""
    chunk: list[bytes] = []
    size = 0
    for element in elements:
        chunk.append(element)
        size += len(element)
        if (len(chunk) >= CHUNK_ELEMENTS or size >= CHUNK_BYTES) and not len(chunk) % width:
            yield chunk
            chunk, size = [], 0
    if len(chunk) % width:
        raise FormatError("the last item of the value is incomplete")
    if chunk:
        yield chunk


def first_scan(name: bytes, key: bytes, replies: list[Any]) -> Words | None:
    """A `SourceReader.read_ahead` for the first read of `scanned_pages`."""
    return None if replies else (name, key, b"0", b"COUNT", PAGE)


def scanned_pages(name: bytes, source: Source, key: bytes) -> Iterator[list[bytes]]:
    """Yield the pages of HSCAN, SSCAN or ZSCAN."""
    cursor, size = None, b"%d" % source.page_elements(key)
    while cursor != b"0":
        cursor, page = source.call((name, key, cursor or b"0", b"COUNT", size))
        yield page


def listpack_or(name: bytes) -> Callable[[Value, Mapping[str, int]], bytes]:
    """Return the `DataType.encoding_name` of a type that Redis keeps in a listpack while it is small."""

    def encoding_name(value: Value, limits: Mapping[str, int]) -> bytes:
        tree, setting = value.trees[0], f"{value.kind.name.decode()}-max-listpack"
        members = (members_of(places) + values for places, values in tree.spans())
        sizes = (len(each) for each in chain.from_iterable(members) if isinstance(each, bytes))
        is_small = len(tree) <= limits[f"{setting}-entries"]
        return b"listpack" if is_small and max(sizes, default=0) <= limits[f"{setting}-value"] else name

    return encoding_name
