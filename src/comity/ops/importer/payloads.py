"""Decodes DUMP payloads for an import, and raises `FormatError` for a malformed one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from tempfile import SpooledTemporaryFile

from comity.formats.errors import FormatError
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.types.data_type import RdbValue, Words
from comity.store.types.registry import open_payload

SPOOL_MEMORY_BYTES = 4 << 20
"""Spooled data beyond this size waits in a temporary file."""


def spool(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """See `RdbValue.spool`."""

    def chunks() -> Iterator[bytes]:
        with SpooledTemporaryFile(SPOOL_MEMORY_BYTES) as file:
            for piece in pieces:
                file.write(piece)
            file.seek(0)
            yield b""
            yield from iter(lambda: file.read(1 << 20), b"")

    next(spooled := chunks())
    return spooled


def payload_commands(key: bytes, dump: bytes) -> list[Words]:
    """Return the commands that create the value in a payload."""
    _, codec, reader = open_payload(dump)
    commands = list(codec.commands(RdbValue(key, reader, dump[-FOOTER_BYTES:-8], 0, spool)))
    reader.expect_end()
    if not commands:
        raise FormatError("the payload is not exactly one value")
    return commands


def needs_restore(dump: bytes) -> bool:
    """Return whether only RESTORE may write a payload."""
    try:
        return open_payload(dump)[1].route == "payload"
    except FormatError:
        return False


def canonical_value(dump: bytes, horizon_ms: float) -> object:
    """Return a form of a payload that does not depend on its encoding, for comparisons.

    Whatever expires by `horizon_ms` is left out, and a value with nothing else gives None.
    """
    data_type, codec, reader = open_payload(dump)
    found = codec.comparable(reader, horizon_ms)
    return None if found is None else (data_type.name, found)
