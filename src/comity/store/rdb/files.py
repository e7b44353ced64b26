"""Verifies an RDB file (`dump.rdb`) and iterates over its keys, in bounded memory.

A small value is not decoded but cut out as a DUMP payload. The caller decodes a large one from the reader.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from comity.formats.errors import FormatError
from comity.store.rdb import compact_hashes
from comity.store.rdb.file_reader import FileReader, OverBudgetError
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.module_data import SEARCH_MODULES, has_own_data, read_search_aliases
from comity.store.rdb.reading import Reader
from comity.store.rdb.runs import FREQ, IDLE, MAX_RUN_VALUE_BYTES, SmallValue, read_expiry, read_run
from comity.store.rdb.runs import MILLISECONDS as MILLISECONDS  # noqa: PLC0414 - with the other opcodes
from comity.store.rdb.skipping import (
    MODULE,
    check_type,
    module_name,
    skip_module_fields,
    skip_string,
    skip_value,
)

MAGIC = re.compile(rb"REDIS(\d{4})|VALKEY(\d{3})")
HEAD_BYTES = 9
FIRST_VERSION_WITH_CHECKSUM = 5
LAST_SHARED_TYPE = 21
VERSION = (11).to_bytes(2, "little")
"""The last RDB version that Redis and Valkey share. It covers the types up to `LAST_SHARED_TYPE`."""
NO_CHECKSUM = b"\0" * 8
"""The all-zero checksum, which means that none was computed."""
SMALL_VALUE_BYTES = 128 << 10
"""A value up to this size, uncompressed, has few enough elements for one RESTORE."""

END, DATABASE, SECONDS, SIZES, AUX = 0xFF, 0xFE, 0xFD, 0xFB, 0xFA
MODULE_AUX, FUNCTIONS, SLOTS = 0xF7, 0xF5, 0xF4
KEY_METADATA = SLOT_IMPORT = 0xF3
"""Redis 8.6 and Valkey 9 gave this opcode different meanings."""
FIRST_OPCODE = 0xF0
RAM_LRU, SLOT_NUMBER = 107, 121
"""The opcodes of Redis Enterprise, which lie among the types. A number follows each."""
_NUMBERS_BY_OPCODE = {IDLE: 1, SIZES: 2, SLOTS: 3, RAM_LRU: 1, SLOT_NUMBER: 1}
_BETWEEN_KEYS = -1
"""Stands for the type where nothing of the next key has been read, so that a run may start."""

LOST_PRODUCERS = "imported without the IDs by which XADD IDMP recognizes a repeated entry"
LOST_METADATA = "imported without the metadata that a module has attached"
SEARCH_INDEXES = b"search indexes"
SEARCH_ALIAS = b"search alias "
LOST_ALIAS = "its index is not read from files; repeat its FT.ALIASADD"
LOST_INDEXES = "they are not read from files; import from the running server, or repeat each FT.CREATE"
LOST_MODULE_DATA = "comity cannot store what the module keeps outside keys"
LOST_MEMBER_TTLS = "keys were imported without the TTLs that KeyDB gives their members"
PARTIAL_SLOTS = "the file was saved during a slot migration to its node, and has only part of those slots"

ReportLoss = Callable[[int | None, bytes, str], None]
"""Receives the database (None if it concerns no key), the name and the description of something that an
import leaves behind.
"""


class Entry(NamedTuple):
    """A key, a run of small keys or a function library from an RDB file."""

    database: int
    key: bytes
    dump: bytes
    """The payload for RESTORE, or the source code of a library. Empty if the value is large."""
    expires_ms: int
    rdb_type: int
    module: str = ""
    """The name of the value's type, if a module defines it."""
    run: Sequence[SmallValue] = ()
    """The keys of a run. Of the other fields, only `database` then applies."""

    @property
    def is_library(self) -> bool:
        """Whether this is a function library."""
        return self.rdb_type == FUNCTIONS


def starts_rdb(reader: FileReader) -> bool:
    """Return whether the reader is at the header of an RDB file."""
    return MAGIC.fullmatch(reader.peek(HEAD_BYTES)) is not None


class RdbFile:
    """One pass over an RDB file, or over the RDB preamble of an AOF. All methods raise `FormatError`."""

    def __init__(self, reader: FileReader, report_loss: ReportLoss = lambda *_: None) -> None:
        header = MAGIC.fullmatch(reader.peek(HEAD_BYTES))
        if header is None:
            raise FormatError("not an RDB file")
        reader.skip(HEAD_BYTES)
        self.reader, self._report_loss = reader, report_loss
        self.flavor = Flavor.REDIS if header[1] else Flavor.VALKEY
        self.version = int(header[1] or header[2])
        self.is_preamble = False
        """Whether the fields read so far say that the file belongs to an AOF."""
        self.stream_database = 0
        """The database in which the replication stream continues after the file."""
        self.redis_version = 0
        """The major version of Redis that the fields read so far name. It is 0 or 7 for Valkey."""
        self._templates = compact_hashes.Templates()
        self._compact_types = compact_hashes.TYPES if self.version in compact_hashes.VERSIONS else range(0)

    def verify(self) -> None:
        """Read to the end, checking the structure and the checksum. The reader must compute the checksum."""
        last_key = None
        try:
            for database, key, _, rdb_type in self._heads():
                if rdb_type == _BETWEEN_KEYS:
                    while run := read_run(self.reader, self.flavor, b"", decodes=False):
                        last_key = run[-1][0]
                    continue
                if rdb_type == FUNCTIONS:
                    skip_string(self.reader)
                    continue
                last_key = key
                if rdb_type in self._compact_types:
                    self._templates.read_hash(self.reader, rdb_type)
                elif skip_value(self.reader, rdb_type, self.flavor):
                    self._report_loss(database, key, LOST_PRODUCERS)
            computed = self.reader.checksum().to_bytes(8, "little")
            stored = self._read_checksum()
        except FormatError as error:
            near = "" if last_key is None else f", at or after the key {repr(last_key[:100])[1:]}"
            raise FormatError(f"{error} (byte {self.reader.position:,}{near})") from None
        if self.version < FIRST_VERSION_WITH_CHECKSUM and self.reader.peek(1):
            raise FormatError(f"data follows the end of an RDB file of version {self.version}: it is damaged")
        if stored not in (NO_CHECKSUM, computed):
            raise FormatError("the checksum is wrong: the file is damaged")

    def entries(self, small_bytes: float = SMALL_VALUE_BYTES, *, in_runs: bool = False) -> Iterator[Entry]:
        """Yield the keys and libraries in order. With `in_runs`, most small keys come in runs.

        For a value larger than `small_bytes`, the reader is left at its start. The caller reads either all of
        the value or nothing. A compact hash of any size comes as the payload of an ordinary one.
        """
        reader, in_runs = self.reader, in_runs and small_bytes >= MAX_RUN_VALUE_BYTES
        for database, key, expires_ms, rdb_type in self._heads():
            if rdb_type == _BETWEEN_KEYS:
                while in_runs and (run := read_run(reader, self.flavor, VERSION + NO_CHECKSUM)):
                    yield Entry(database, b"", b"", 0, rdb_type, run=run)
                continue
            if rdb_type == FUNCTIONS:
                yield Entry(database, b"", reader.string(), 0, rdb_type)
                continue
            if rdb_type in self._compact_types:
                dump = self._templates.read_hash(reader, rdb_type) + VERSION + NO_CHECKSUM
                yield Entry(database, key, dump, expires_ms, compact_hashes.HASH)
                continue
            module = module_name(Reader(reader.peek(9)).number()) if rdb_type == MODULE else ""
            dump, start = self._small_payload(rdb_type, small_bytes), reader.position
            yield Entry(database, key, dump, expires_ms, rdb_type, module)
            if not dump and reader.position == start:
                skip_value(reader, rdb_type, self.flavor)
        self._read_checksum()

    def version_of(self, rdb_type: int) -> bytes:
        """Return the version for the footer of a payload. Most types get one that both projects accept."""
        return VERSION if rdb_type <= LAST_SHARED_TYPE else self.version.to_bytes(2, "little")

    def _small_payload(self, rdb_type: int, small_bytes: float) -> bytes:
        """Read a value as a DUMP payload. If it exceeds `small_bytes`, rewind and return b""."""
        self.reader.mark(small_bytes)
        try:
            skip_value(self.reader, rdb_type, self.flavor)
        except OverBudgetError:
            self.reader.rewind()
            return b""
        return b"%c%b%b%b" % (rdb_type, self.reader.take_marked(), self.version_of(rdb_type), NO_CHECKSUM)

    def _read_checksum(self) -> bytes:
        return self.reader.take(8) if self.version >= FIRST_VERSION_WITH_CHECKSUM else NO_CHECKSUM

    def _heads(self) -> Iterator[tuple[int, bytes, int, int]]:
        """Yield (database, key, expiry time, RDB type). The caller reads the value that follows."""
        reader = self.reader
        database = expires_ms = metadata_count = 0
        while True:
            if not (expires_ms or metadata_count):
                yield database, b"", 0, _BETWEEN_KEYS
            if (kind := reader.take(1)[0]) == END:
                return
            if kind < FIRST_OPCODE and kind not in _NUMBERS_BY_OPCODE:
                try:
                    key = reader.string()
                except FormatError:
                    check_type(kind, self.flavor)  # It may be an unknown opcode, which no key follows.
                    raise
                if metadata_count:
                    self._report_loss(database, key, LOST_METADATA)
                yield database, key, expires_ms, kind
                expires_ms = metadata_count = 0
            elif kind == MILLISECONDS:
                expires_ms = read_expiry(reader)
            elif kind == SECONDS:
                expires_ms = max(1000 * int.from_bytes(reader.take(4), "little"), 1)
            elif kind == DATABASE:
                database = reader.number()
            elif kind == FUNCTIONS:
                yield database, b"", 0, kind
            elif kind == compact_hashes.TEMPLATE and self._compact_types:
                self._templates.read_template(reader)
            elif kind == KEY_METADATA and self.flavor is Flavor.REDIS:
                for _ in range(metadata_count := reader.number()):
                    reader.skip(4)
                    skip_module_fields(reader)
            else:
                self._skip_record(kind)

    def _skip_record(self, opcode: int) -> None:
        """Skip a record that is not imported, and report it if it holds data of users."""
        reader = self.reader
        if opcode == AUX:
            name, value = reader.string(), reader.string()
            self.is_preamble |= name in (b"aof-preamble", b"aof-base") and value != b"0"
            if name == b"repl-stream-db" and value.isdigit():
                self.stream_database = int(value)
            elif name == b"redis-ver" and (major := value[:3].partition(b".")[0]).isdigit():
                self.redis_version = int(major)
            elif name == b"keydb-subexpire-key":
                self._report_loss(None, b"member TTLs", LOST_MEMBER_TTLS)
        elif opcode in _NUMBERS_BY_OPCODE:
            for _ in range(_NUMBERS_BY_OPCODE[opcode]):
                reader.number()
        elif opcode == FREQ:
            reader.skip(1)
        elif opcode == MODULE_AUX:
            if (module := module_name(reader.number())) not in SEARCH_MODULES:
                if has_own_data(reader):
                    self._report_loss(None, b"data of module type " + module.encode(), LOST_MODULE_DATA)
            elif (aliases := read_search_aliases(reader, module)) is not None:
                self._report_loss(None, SEARCH_INDEXES, LOST_INDEXES)
                for alias in aliases:
                    self._report_loss(None, SEARCH_ALIAS + alias, LOST_ALIAS)
        elif opcode == SLOT_IMPORT:
            skip_string(reader)
            for _ in range(2 * reader.number()):
                reader.number()
            self._report_loss(None, b"slot migration", PARTIAL_SLOTS)
        else:
            raise FormatError(f"unknown RDB opcode {opcode}")
