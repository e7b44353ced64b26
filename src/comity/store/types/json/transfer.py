"""Moves JSON documents in and out: as RedisJSON's RDB module type, and as text."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from comity.store.errors import CommandError
from comity.store.old_formats import WITH_JSON
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import Reader
from comity.store.rdb.skipping import END, MODULE, STRING, skip_module_fields
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    Call,
    Copying,
    Digest,
    Page,
    Preview,
    RdbType,
    RdbValue,
    Source,
    SourceReader,
    UnsupportedValueError,
    Words,
)
from comity.store.types.digests import elements_in, sum_of
from comity.store.types.json import documents, rdb_encodings
from comity.store.types.json.access import Work
from comity.store.types.json.replaying import replay
from comity.store.types.json.stored import length_of, new_document, text_of
from comity.store.types.previews import PAGE_TEXT_BYTES, position, text_page
from comity.store.values.value import JSON_DOCUMENT, Value


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    yield bytes((MODULE,))
    yield rdb_encodings.text_header(length_of(value))
    for _, pieces in value.trees[0].spans():
        yield from pieces
    yield bytes((END,))


def _read_text(reader: Reader) -> bytes:
    """Read a module's value, and return the text that comity would store. Raise `FormatError`."""
    try:
        text = documents.render(rdb_encodings.read_document(reader, exactly=True))
        documents.check_size(text)
    except CommandError as error:
        if isinstance(reader, FileReader):
            skip_module_fields(reader)
        raise UnsupportedValueError(error.text.decode().removeprefix("ERR ")) from None
    reader.field(END)
    return text


class _Codec:
    min_format = WITH_JSON
    route: Final = "either"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        document = rdb_encodings.read_document(reader, Work(ctx))
        reader.field(END).expect_end()
        return new_document(ctx, document)

    def commands(self, value: RdbValue) -> Iterator[Words]:
        yield _set_command(value.key, _read_text(value.reader))


def _set_command(key: bytes, text: bytes) -> Words:
    return b"JSON.SET", key, b"$", text


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """See `DataType.rebuild`."""
    yield _set_command(key, text_of(value))


def event_value(value: Value, max_bytes: int) -> bytes | None:
    """See `DataType.event_value`."""
    return text_of(value) if length_of(value) <= max_bytes else None


def _read_ahead(key: bytes, replies: list[Any]) -> Words | None:
    return None if replies else (b"JSON.GET", key)


def _source_commands(source: Source, key: bytes) -> Iterator[Words]:
    if (text := source.call((b"JSON.GET", key))) is not None:
        if documents.loses_digits(text):
            raise UnsupportedValueError(documents.LOST_DIGITS)
        yield _set_command(key, text)


def _payload_loss(reader: Reader) -> str:
    is_text = reader.number() - rdb_encodings.MODULE_ID in (2, 3)
    return documents.LOST_DIGITS if is_text and documents.loses_digits(reader.field(STRING).string()) else ""


def _digest(commands: Iterable[Words]) -> Digest:
    """Some servers sort the members of an object."""
    _, text = elements_in(commands)
    try:
        document = documents.parse(text)
    except CommandError:
        return Digest(sum_of([text]))
    in_order = msgspec.json.encode(document, order="sorted")
    return Digest(sum_of([in_order]), details=sum_of([documents.render(document)]))


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    start = position(cursor)
    text = await call(b"JSON.GET", key) or b""
    return text_page(text[start : start + PAGE_TEXT_BYTES + 1], start)


RDB_CODECS = {RdbType(MODULE, module=JSON_DOCUMENT.name.decode()): _Codec()}
SOURCE_READER = SourceReader(_read_ahead, _source_commands)
PREVIEW = Preview(b"JSON.DEBUG MEMORY", ("byte", "bytes"), {}, _read_page)
COPYING = Copying(
    _digest,
    repeatable=(b"JSON.SET",),
    optional=((b"JSON.SET", "JSON documents, which need a module"),),
    payload_loss=_payload_loss,
    replay=replay,
)
