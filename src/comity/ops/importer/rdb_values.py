"""Writes the entries of an RDB file to a `Sink`.

Small values are passed as DUMP payloads. Large ones, and hashes with field TTLs, are passed as elements or
commands.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from tempfile import SpooledTemporaryFile
from typing import Protocol

from comity.formats.errors import FormatError
from comity.ops.importer.elements import element_commands
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import Entry, RdbFile
from comity.store.rdb.listpack import listpack
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.rdb.reading import EXPIRING_HASH, Reader, encoding_of, expiring_fields, stream_revision
from comity.store.rdb.skipping import skip_stream_groups
from comity.store.rdb.writing import string
from comity.store.types.streams.dumping import node_entries
from comity.store.types.streams.state import format_id

FIELDS_PER_BATCH = 500
SPOOL_MEMORY_BYTES = 4 << 20
"""The entries of a larger stream wait in a temporary file until its groups have been read."""

Command = Sequence[bytes]


class Sink(Protocol):
    """Receives the keys and function libraries that are read from an RDB file."""

    def wants(self, database: int, key: bytes) -> bool:
        """Return whether a key is selected."""

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload."""

    def put_elements(
        self, database: int, key: bytes, expires_ms: int, kind: str, elements: Iterable[bytes]
    ) -> None:
        """Replace a key with a value of type `kind`."""

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Replace a key with the value that the commands build."""

    def load_library(self, code: bytes) -> None:
        """Load a function library."""

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Report a key that cannot be imported."""


def write_entries(file: RdbFile, sink: Sink, now_ms: int) -> None:
    """Write the libraries of a file, and its keys and hash fields that have not expired by `now_ms`."""
    for entry in file.entries():
        if entry.is_library:
            sink.load_library(entry.dump)
        elif not 0 < entry.expires_ms <= now_ms and sink.wants(entry.database, entry.key):
            try:
                _write_key(file, entry, sink, now_ms)
            except FormatError as error:
                if not entry.dump:  # The reader is in the middle of the value.
                    raise FormatError(f"the key {repr(entry.key[:100])[1:]} is damaged: {error}") from None
                sink.reject(entry.database, entry.key, f"the value is damaged: {error}")


def _write_key(file: RdbFile, entry: Entry, sink: Sink, now_ms: int) -> None:
    database, key, dump, expires_ms, rdb_type, module = entry
    encoding = encoding_of(rdb_type, file.flavor)
    if encoding is None:
        if not (revision := stream_revision(rdb_type, file.flavor)):
            name = f"module type {module}" if module else "array type"
            sink.reject(database, key, f"the {name} is not supported")
        elif dump:
            sink.put_dump(database, key, expires_ms, dump)
        else:
            sink.put_commands(database, key, expires_ms, _stream_commands(file, entry, revision))
        return
    if dump and encoding.kind != EXPIRING_HASH:
        sink.put_dump(database, key, expires_ms, dump)
        return
    elements = chain.from_iterable(encoding.decode(Reader(dump[1:-FOOTER_BYTES]) if dump else file.reader))
    if encoding.kind == EXPIRING_HASH:
        commands = _expiring_hash_commands(key, elements, now_ms)
        if first := next(commands, None):
            sink.put_commands(database, key, expires_ms, chain([first], commands))
    else:
        sink.put_elements(database, key, expires_ms, encoding.kind, elements)
    deque(elements, maxlen=0)  # The sink stops reading a value that it rejects.


def _expiring_hash_commands(key: bytes, elements: Iterator[bytes], now_ms: int) -> Iterator[Command]:
    """Yield the commands that build a hash from (field, value, expiry time) triples, without
    expired fields.
    """
    while batch := list(islice(elements, 3 * FIELDS_PER_BATCH)):
        if len(batch) % 3:
            raise FormatError("a hash field has no expiry time")
        fields = [field for field in expiring_fields(batch) if not 0 < field[2] <= now_ms]
        pairs = [part for field in fields for part in field[:2]]
        yield from element_commands(key, "hash", pairs, {name: at_ms for name, _, at_ms in fields})


def _stream_commands(file: RdbFile, entry: Entry, revision: int) -> Iterator[Command]:
    """Restore a stream's groups without its entries, and then add those.

    No other command can recreate the consumers' times, or an entry that is pending but deleted.
    """
    reader, key = file.reader, entry.key
    with SpooledTemporaryFile(SPOOL_MEMORY_BYTES) as spool:
        node_count = reader.number()
        for _ in range(2 * node_count):
            spool.write(string(reader.string()))
        counters = [reader.number() for _ in range(8 if revision >= 2 else 3)]
        reader.mark()
        skip_stream_groups(reader, revision)
        parts = (bytes(1 + len(counters)), reader.take_marked(), file.version_of(entry.rdb_type))
        payload = b"%c%b%b%b" % (entry.rdb_type, *parts)
        yield b"RESTORE", key, b"0", payload + crc64(payload).to_bytes(8, "little"), b"REPLACE"
        spool.seek(0)
        nodes = FileReader(iter(lambda: spool.read(1 << 20), b""))
        for _ in range(node_count):
            try:
                found = list(node_entries(nodes.string(), listpack(nodes.string())))
            except (ValueError, RuntimeError):
                raise FormatError("invalid stream entries") from None
            yield from ((b"XADD", key, format_id(place), *fields) for place, fields in found)
    last_id = b"%d-%d" % (counters[1], counters[2])
    if revision < 2:
        yield b"XSETID", key, last_id
    else:
        added, deleted_id = b"%d" % counters[7], b"%d-%d" % (counters[5], counters[6])
        yield b"XSETID", key, last_id, b"ENTRIESADDED", added, b"MAXDELETEDID", deleted_id
