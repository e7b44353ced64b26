"""Moves JSON documents in and out: as RedisJSON's RDB module type, and as JSON.SET commands."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

from comity.formats.errors import FormatError
from comity.formats.versions import WITH_JSON
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import Reader
from comity.store.rdb.skipping import MODULE
from comity.store.rdb.writing import length
from comity.store.state.context import CommandContext
from comity.store.types.data_type import Call, Page, RdbValue, Words
from comity.store.types.json import documents, stored
from comity.store.types.previews import shown
from comity.store.values.value import Value

MODULE_ID = 0x45E25238DF912C03
"""The type name `ReJSON-RL` in six bits per letter, and then the version of its encoding, 3, in ten."""
END, STRING = 0, 5
"""The tags of a module's fields."""


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """Encode a document as RedisJSON does, but without compression."""
    yield bytes((MODULE,))
    yield length(MODULE_ID) + length(STRING) + length(stored.length_of(value))
    for _, pieces in value.trees[0].spans():
        yield from pieces
    yield length(END)


def _read_text(reader: Reader) -> bytes:
    if (reader.number(), reader.number()) != (MODULE_ID, STRING):
        raise FormatError("the JSON document has an unknown encoding")
    text = reader.string()
    if reader.number() != END:
        raise FormatError("the JSON document has an unknown field")
    return text


class Codec:
    """Reads RedisJSON's module type; see `RdbCodec`."""

    min_format = WITH_JSON
    route: Literal["commands"] = "commands"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        """Return the document in a payload."""
        text = _read_text(reader)
        if reader.offset != len(reader.data):
            raise FormatError("the payload is not exactly one value")
        ctx.charge_bytes(len(text))
        return stored.new_document(ctx, documents.parse(text))

    def commands(self, value: RdbValue) -> Iterator[Words]:
        """Yield the command that creates a document."""
        yield b"JSON.SET", value.key, b"$", _read_text(value.reader)

    def comparable(self, reader: Reader, horizon_ms: float) -> Any:
        """Return the document's text."""
        return _read_text(reader)


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """Yield the command that creates a stored document."""
    yield b"JSON.SET", key, b"$", stored.text_of(value)


async def read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    """Return the start of a document for the key browser."""
    return [{"value": shown(await call(b"JSON.GET", key) or b"")}], None
