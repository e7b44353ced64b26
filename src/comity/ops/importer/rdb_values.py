"""Writes the entries of an RDB file to a `Sink`.

Small values are passed in runs or as DUMP payloads, and large ones and hashes with field TTLs as commands.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Protocol

from comity.formats.errors import FormatError
from comity.ops.importer.hash_order import in_hash_order
from comity.ops.transfer.connection import Command
from comity.ops.transfer.payloads import joined_chunks, payload_loss, spool
from comity.store.rdb.compact_hashes import HASH
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import DATABASE, END, NO_CHECKSUM, SMALL_VALUE_BYTES, Entry, RdbFile
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.rdb.reading import Reader
from comity.store.rdb.runs import SmallValue
from comity.store.rdb.writing import length
from comity.store.types.data_type import RdbValue, UnsupportedValueError
from comity.store.types.registry import find_codec


class Sink(Protocol):
    """Receives the keys and function libraries that are read from an RDB file."""

    def wants(self, database: int, key: bytes) -> bool:
        """Return whether a key is selected."""

    def put_run(self, database: int, run: Sequence[SmallValue]) -> object:
        """Replace those keys of a run that are selected."""

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload."""

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Replace a key with the value that the commands build."""

    def load_library(self, code: bytes) -> None:
        """Load a function library."""

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Report a key that cannot be imported."""


def write_entries(
    file: RdbFile, sink: Sink, now_ms: int, on_rejected: Callable[[Entry], None] | None = None
) -> None:
    """Write the libraries of a file, and its keys and hash fields that have not expired by `now_ms`."""
    for entry in file.entries(in_runs=True):
        if entry.run:
            sink.put_run(entry.database, [each for each in entry.run if not 0 < each[1] <= now_ms])
        elif entry.is_library:
            sink.load_library(entry.dump)
        elif not 0 < entry.expires_ms <= now_ms and sink.wants(entry.database, entry.key):
            try:
                _write_key(file, entry, sink, now_ms)
                continue
            except UnsupportedValueError as error:
                sink.reject(entry.database, entry.key, str(error))
            except FormatError as error:
                if not entry.dump:  # The reader is in the middle of the value.
                    raise FormatError(f"the key {repr(entry.key[:100])[1:]} is damaged: {error}") from None
                sink.reject(entry.database, entry.key, f"the value is damaged: {error}")
            if on_rejected:
                on_rejected(entry)


def _write_key(file: RdbFile, entry: Entry, sink: Sink, now_ms: int) -> None:
    database, key, dump, expires_ms, rdb_type, module, _ = entry
    if (found := find_codec(rdb_type, file.flavor, module)) is None:
        name = f"module type {module}" if module else "array type"
        raise UnsupportedValueError(f"the {name} is not supported")
    data_type, codec = found
    if dump and data_type.copying.payload_loss and (loss := payload_loss(dump)):
        raise UnsupportedValueError(loss)
    is_large = rdb_type == HASH and len(dump) > SMALL_VALUE_BYTES  # It was a compact hash.
    if dump and codec.route != "commands" and not is_large:
        sink.put_dump(database, key, expires_ms, dump)
        return
    reader = Reader(dump[1:-FOOTER_BYTES]) if dump else file.reader
    commands = codec.commands(RdbValue(key, reader, file.version_of(rdb_type), now_ms, spool))
    if first := next(commands, None):
        sink.put_commands(database, key, expires_ms, in_hash_order(chain([first], commands)))
    deque(commands, maxlen=0)  # The sink stops reading a value that it rejects.


def file_of_pieces(database: int, pieces: Iterable[bytes]) -> RdbFile:
    """Return a reader of an RDB file with one database, whose keys `pieces` encodes as Valkey does."""
    head = b"VALKEY080%c%b" % (DATABASE, length(database))
    return RdbFile(FileReader(chain([head], joined_chunks(chain(pieces, [bytes((END,)), NO_CHECKSUM])))))
