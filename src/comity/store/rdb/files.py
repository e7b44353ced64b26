"""Iterates over the keys of an RDB file (`dump.rdb`), yielding each value as a DUMP payload.

Values are skipped rather than decoded, so large files need little time and memory.
https://rdb.fnordig.de/file_format.html describes the format.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from comity.formats.errors import FormatError
from comity.store.rdb.reading import Reader

MAGIC = re.compile(rb"(REDIS|VALKEY)(\d{3,4})")
HEAD_BYTES = 9
"""The length of the magic string and version at the start of a file."""
VERSION = (11).to_bytes(2, "little")
"""The RDB version in the footer of every payload that `entries` yields."""
NO_CHECKSUM = b"\0" * 8
"""The all-zero checksum, which tells RESTORE not to verify the payload."""

END, DATABASE, SECONDS, MILLISECONDS, SIZES, AUX = 0xFF, 0xFE, 0xFD, 0xFC, 0xFB, 0xFA
FREQ, IDLE, MODULE_AUX, FUNCTIONS, SLOTS = 0xF9, 0xF8, 0xF7, 0xF5, 0xF4
MODULE = 7
"""The RDB type of a Redis module's value."""
STREAMS = {15: 0, 19: 1, 21: 2}
"""Maps the RDB types of streams to their revision, counted from 0. Later revisions have more fields."""


class Entry(NamedTuple):
    """A key or a function library from an RDB file."""

    database: int
    key: bytes
    dump: bytes
    """The payload for RESTORE, or the source code of a library."""
    expires_ms: int
    place: int
    """The file offset at which this entry ends."""
    is_library: bool = False


class _Skipper(Reader):
    """An RDB reader that skips over values without decoding them."""

    def skip(self, size: int) -> None:
        """Skip `size` bytes."""
        self.offset += size
        if self.offset > len(self.data):
            raise FormatError("the file is truncated")

    def read_number(self) -> int:
        """Read a length-encoded integer."""
        return self.length()[0]

    def skip_strings(self, times: int = 1) -> None:
        """Skip `times` strings."""
        for _ in range(times):
            size, special = self.length()
            if special and size == 3:
                size = self.read_number()
                self.read_number()
            elif special:
                size = 1 << size
            self.skip(size)

    def skip_text_sorted_set(self) -> None:
        """Skip a sorted set whose scores are stored as text."""
        for _ in range(self.read_number()):
            self.skip_strings()
            size = self.take(1)[0]
            self.skip(size if size < 253 else 0)

    def skip_sorted_set(self) -> None:
        """Skip a sorted set whose scores are stored as 8-byte doubles."""
        for _ in range(self.read_number()):
            self.skip_strings()
            self.skip(8)

    def skip_quicklist(self) -> None:
        """Skip the nodes of a quicklist, each with its container type."""
        for _ in range(self.read_number()):
            self.read_number()
            self.skip_strings()

    def skip_stream(self, newer: int) -> None:
        """Skip a stream of revision `newer`: its entries, metadata, groups, pending entries and consumers."""
        self.skip_strings(2 * self.read_number())
        for _ in range(8 if newer else 3):
            self.read_number()
        for _ in range(self.read_number()):
            self.skip_strings()
            for _ in range(3 if newer else 2):
                self.read_number()
            for _ in range(self.read_number()):
                self.skip(24)
                self.read_number()
            for _ in range(self.read_number()):
                self.skip_strings()
                self.skip(16 if newer > 1 else 8)
                self.skip(16 * self.read_number())

    def skip_module_data(self) -> None:
        """Skip the data of a Redis module."""
        self.read_number()
        while kind := self.read_number():
            if kind in (3, 4):
                self.skip(4 if kind == 3 else 8)
            elif kind == 5:
                self.skip_strings()
            else:
                self.read_number()

    def skip_value(self, form: int) -> None:
        """Skip a value of RDB type `form`."""
        if form in STREAMS:
            self.skip_stream(STREAMS[form])
        elif form in _SKIPPER_BY_RDB_TYPE:
            _SKIPPER_BY_RDB_TYPE[form](self)
        else:
            raise FormatError(f"unsupported RDB value type {form}")


_SKIPPER_BY_RDB_TYPE: dict[int, Callable[[_Skipper], None]] = {
    0: _Skipper.skip_strings,
    1: lambda reader: reader.skip_strings(reader.read_number()),
    2: lambda reader: reader.skip_strings(reader.read_number()),
    3: _Skipper.skip_text_sorted_set,
    4: lambda reader: reader.skip_strings(2 * reader.read_number()),
    5: _Skipper.skip_sorted_set,
    MODULE: _Skipper.skip_module_data,
    **dict.fromkeys((10, 11, 12, 13, 16, 17, 20), _Skipper.skip_strings),
    14: lambda reader: reader.skip_strings(reader.read_number()),
    18: _Skipper.skip_quicklist,
}


def entries(data: bytes) -> Iterator[Entry]:
    """Yield the keys and libraries of an RDB file in order. `data` may be an mmap. Raise `FormatError`."""
    if not MAGIC.fullmatch(data[:HEAD_BYTES]):
        raise FormatError("not an RDB file")
    reader = _Skipper(data)
    reader.offset = HEAD_BYTES
    database = expires_ms = 0
    while (kind := reader.take(1)[0]) != END:
        if kind == DATABASE:
            database = reader.read_number()
        elif kind == SECONDS:
            expires_ms = 1000 * int.from_bytes(reader.take(4), "little")
        elif kind == MILLISECONDS:
            expires_ms = int.from_bytes(reader.take(8), "little")
        elif kind == AUX:
            reader.skip_strings(2)
        elif kind in (SIZES, SLOTS):
            for _ in range(2 if kind == SIZES else 3):
                reader.read_number()
        elif kind == FREQ:
            reader.skip(1)
        elif kind == IDLE:
            reader.read_number()
        elif kind == MODULE_AUX:
            reader.skip_module_data()
        elif kind == FUNCTIONS:
            yield Entry(database, b"", reader.string(), 0, reader.offset, is_library=True)
        else:
            key, start = reader.string(), reader.offset
            reader.skip_value(kind)
            dump = b"".join((bytes((kind,)), data[start : reader.offset], VERSION, NO_CHECKSUM))
            yield Entry(database, key, dump, expires_ms, reader.offset)
            expires_ms = 0
