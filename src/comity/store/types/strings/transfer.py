"""How strings are encoded, rebuilt and shown outside the store."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final

from xxhash import xxh3_128_intdigest

from comity.formats.versions import FIRST
from comity.store.compat.arguments import is_integer
from comity.store.errors import CommandError
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import length
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    Call,
    CannotEditError,
    Copying,
    Digest,
    Edited,
    Page,
    Preview,
    RdbType,
    RdbValue,
    Words,
)
from comity.store.types.digests import StringDigest, elements_in
from comity.store.types.previews import PAGE_TEXT_BYTES, position, text_page
from comity.store.types.strings.hyperloglogs import checked_registers
from comity.store.values.paged_string import PAGE_BYTES, PagedString, String, pieces
from comity.store.values.value import Value

RDB_STRING = b"\0"
MAX_EMBSTR_BYTES = 44
"""The length of the longest string that Redis reports as `embstr`."""
MAX_PIECE_BYTES = 15 << 20
"""Longer strings are rebuilt in pieces, because a request is limited to 16 MB."""


def _readable(stored: bytes | Value) -> String:
    return stored if isinstance(stored, bytes) else PagedString(stored)


def encoding_name(stored: bytes | Value, limits: Mapping[str, int]) -> bytes:
    """See `DataType.encoding_name`."""
    data = _readable(stored)
    return b"raw" if len(data) > MAX_EMBSTR_BYTES else b"int" if is_integer(bytes(data)) else b"embstr"


def to_rdb(stored: bytes | Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    if isinstance(stored, bytes) and len(stored) <= PAGE_BYTES:
        return iter((RDB_STRING, length(len(stored)) + stored))
    data = _readable(stored)
    return chain((RDB_STRING, length(len(data))), pieces(data, 0, len(data)))


class _Codec:
    min_format = FIRST
    route: Final = "either"

    def restore(self, ctx: CommandContext, reader: Reader) -> bytes:
        data = reader.string()
        reader.expect_end()
        return data

    def commands(self, value: RdbValue) -> Iterator[Words]:
        yield b"SET", value.key, value.reader.string()


def rebuild(key: bytes, stored: bytes | Value) -> Iterator[Words]:
    """See `DataType.rebuild`."""
    data = _readable(stored)
    if len(data) <= MAX_PIECE_BYTES:
        return iter([(b"SET", key, bytes(data))])
    return ((b"APPEND", key, data[at : at + MAX_PIECE_BYTES]) for at in range(0, len(data), MAX_PIECE_BYTES))


def edit_commands(edited: Edited) -> Iterator[Words]:
    """See `DataType.edit_commands`. It rewrites the changed pages."""
    data = PagedString(edited.value)
    if len(data) < edited.old_length:
        raise CannotEditError
    starts = [int.from_bytes(number) * PAGE_BYTES for number in edited.changed_keys(0)]
    if len(data) > edited.old_length:  # Growing by zeros changes no page.
        starts.append(len(data) - 1)
    return ((b"SETRANGE", edited.key, b"%d" % at, data[at : at + PAGE_BYTES]) for at in starts)


def _digest(commands: Iterable[Words]) -> Digest:
    """A HyperLogLog may be sparse or dense, and a read changes its cached count."""
    (data,) = elements_in(commands)
    if isinstance(data, StringDigest):
        return Digest(int.from_bytes(data))
    if data.startswith(b"HYLL"):
        with suppress(CommandError):
            return Digest(
                xxh3_128_intdigest(checked_registers(data), seed=1), details=xxh3_128_intdigest(data)
            )
    return Digest(xxh3_128_intdigest(data))


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    start = position(cursor)
    return text_page(await call(b"GETRANGE", key, b"%d" % start, b"%d" % (start + PAGE_TEXT_BYTES)), start)


RDB_CODECS = {RdbType(0): _Codec()}
PREVIEW = Preview(b"STRLEN", ("byte", "bytes"), {}, _read_page)
COPYING = Copying(_digest, repeatable=(b"SET",))
