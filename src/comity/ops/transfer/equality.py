"""Tells whether the destination has given values. Each type's `Digest` defines what is equal."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import redis

from comity.client.errors import reply_code
from comity.formats.errors import FormatError
from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.payloads import joined_chunks, spool
from comity.ops.transfer.server_reader import ServerReader
from comity.ops.transfer.target_links import TargetLinks
from comity.ops.transfer.writer import BATCH_BYTES, BATCH_COMMANDS
from comity.store.engines.layout import Cell
from comity.store.errors import CommandError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import VERSION
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.types.data_type import PAGE_ELEMENTS, DataType, Digest, RdbValue
from comity.store.types.registry import digest_of, find_codec, open_payload, type_of

MAX_WHOLE_BYTES = 4 << 20
"""A larger value is read in pages."""


def payload_digest(dump: bytes, horizon_ms: int) -> Digest | None:
    """Digest a DUMP payload, without the fields that expire by `horizon_ms`. Raises `FormatError`."""
    value = RdbValue(b"", FileReader([dump[1:-FOOTER_BYTES]]), dump[-FOOTER_BYTES:-8], horizon_ms, spool)
    return digest_of(open_payload(dump)[1].commands(value))


def stored_digest(value: Any, horizon_ms: int) -> Digest | None:
    """Digest a stored value of any size, without the fields that expire by `horizon_ms`."""
    data_type = type_of(value)
    pieces = data_type.to_rdb(value, horizon_ms, Flavor.VALKEY)
    (number,) = next(pieces)
    found = find_codec(number, Flavor.VALKEY, max(each.module for each in data_type.rdb_codecs))
    assert found is not None, "no codec can read a value that comity has encoded"
    reader = FileReader(joined_chunks(pieces))
    return digest_of(found[1].commands(RdbValue(b"", reader, VERSION, horizon_ms, spool)))


class Expected(NamedTuple):
    """A key as the destination should have it."""

    key: bytes
    expires_ms: int
    data_type: DataType
    size_bytes: int
    digest: Callable[[int], Digest | None]
    """Digests the value at a Unix time in milliseconds."""
    reply: bytes | None
    """A reply to `read` that needs no digest, if one is at hand."""

    @classmethod
    def of_payload(cls, key: bytes, expires_ms: int, dump: bytes) -> Expected:
        """Expect the value in a DUMP payload. Raises `FormatError`."""
        data_type, _, reader = open_payload(dump)
        reply = dump[:-8] if data_type.kind else reader.string()
        return cls(key, expires_ms, data_type, len(reply), partial(payload_digest, dump), reply)

    @classmethod
    def of_cell(cls, key: bytes, cell: Cell) -> Expected:
        """Expect a stored record."""
        value, _, expires_ms = cell
        data_type, digest = type_of(value), partial(stored_digest, value)
        if isinstance(value, bytes):
            return cls(key, expires_ms, data_type, len(value), digest, value)
        value.recompute_sizes()
        return cls(key, expires_ms, data_type, value.weight, digest, None)

    @property
    def read(self) -> Command:
        """The command that reads the whole value, unless that is large."""
        if self.size_bytes > MAX_WHOLE_BYTES:
            return b"EXISTS", self.key
        return b"DUMP" if self.data_type.kind else b"GET", self.key


class ValueReader(ServerReader):
    """Reads one database of the destination, while no write is in flight. It is a `Source`."""

    def __init__(self, links: TargetLinks, database: int, margin_ms: int = 0) -> None:
        """Hash fields that expire within `margin_ms` are not compared."""
        self._links, self._database, self._margin_ms = links, database, margin_ms
        self._page_elements = PAGE_ELEMENTS

    def compare(self, values: Iterable[Expected]) -> Iterator[bool | None]:
        """Yield whether each key has its value and expiry time, or None if it cannot be read."""
        batch: list[Expected] = []
        size = 0
        for each in values:
            batch.append(each)
            size += each.size_bytes
            if size >= BATCH_BYTES or 2 * len(batch) >= BATCH_COMMANDS:
                yield from self._compare_batch(batch)
                batch, size = [], 0
        yield from self._compare_batch(batch) if batch else ()

    def _compare_batch(self, batch: Sequence[Expected]) -> Iterator[bool | None]:
        commands = [command for each in batch for command in ((b"PEXPIRETIME", each.key), each.read)]
        replies = self._links.repeat(self._database, commands)
        for each, expiry, reply in zip(batch, replies[::2], replies[1::2], strict=True):
            if expiry not in (each.expires_ms or -1, -2) and not is_error(expiry):
                yield False
                continue
            try:
                is_equal: bool | None = self._has_value(each, reply)
            except redis.ResponseError as error:
                is_equal = False if reply_code(error) == "WRONGTYPE" else None
            except CommandError, FormatError:
                is_equal = None
            yield None if is_equal and is_error(expiry) else is_equal

    def _has_value(self, expected: Expected, reply: Any) -> bool:
        horizon_ms = self.now_ms() + self._margin_ms
        if reply in (None, 0):  # A hash vanishes with its last field.
            kind = expected.data_type.kind
            return bool(kind and kind.has_field_ttls) and expected.digest(horizon_ms) is None
        if isinstance(reply, bytes):
            if expected.data_type.kind is None:
                return reply == expected.reply or stored_digest(reply, 0) == expected.digest(0)
            with suppress(FormatError):  # A later release of Redis may have another DUMP format.
                is_same = reply[:-8] == expected.reply
                return is_same or payload_digest(reply, horizon_ms) == expected.digest(horizon_ms)
        while True:
            interruptions, found = self._links.interruptions, digest_of(self._read_pages(expected))
            if interruptions == self._links.interruptions:  # A cursor is valid only on its own server.
                return found == expected.digest(self.now_ms())

    def _read_pages(self, expected: Expected) -> Iterator[Command]:
        key, data_type = expected.key, expected.data_type
        if self.call((b"TYPE", key)) != data_type.name.encode():
            return
        if data_type.source_reader:
            length = self.try_call(data_type.preview.length_read(key)) or 1
            self._page_elements = max(
                1, min(PAGE_ELEMENTS, BATCH_BYTES * length // (expected.size_bytes + 1))
            )
            yield from data_type.source_reader.commands(self, key)
            return
        ranges = ((b"%d" % at, b"%d" % (at + BATCH_BYTES - 1)) for at in count(0, BATCH_BYTES))
        yield b"SET", key, b"".join(iter(lambda: self.call((b"GETRANGE", key, *next(ranges))) or b"", b""))

    def _reply_to(self, command: Command) -> Any:
        return self._links.call(self._database, command)

    def page_elements(self, key: bytes) -> int:
        """See `Source`."""
        return self._page_elements
