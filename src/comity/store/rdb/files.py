"""A file of Redis (`dump.rdb`): which keys it has, each with its value as DUMP would give it.

Values are not read, only measured, so that a large file takes little time and memory.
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
VERSION = (11).to_bytes(2, "little")
UNCHECKED = b"\0" * 8
"""In place of a checksum: none."""

END, DATABASE, SECONDS, MILLISECONDS, SIZES, TOLD = 0xFF, 0xFE, 0xFD, 0xFC, 0xFB, 0xFA
SELDOM, IDLE, OF_MODULE, FUNCTIONS, SLOTS = 0xF9, 0xF8, 0xF7, 0xF5, 0xF4
MODULE = 7
STREAMS = {15: 0, 19: 1, 21: 2}
"""Which forms of streams there are, the later ones telling more."""


class Entry(NamedTuple):
    """A key of a file, or a library of functions."""

    database: int
    key: bytes
    dump: bytes
    """What RESTORE takes; of a library its code."""
    expires_ms: int
    place: int
    """How much of the file was read."""
    is_library: bool = False


class _Measure(Reader):
    """Goes past values."""

    def pass_by(self, size: int) -> None:
        """Go past so many bytes."""
        self.at += size
        if self.at > len(self.data):
            raise FormatError("the file is truncated")

    def number(self) -> int:
        """A length."""
        return self.length()[0]

    def text(self, times: int = 1) -> None:
        """Go past strings."""
        for _ in range(times):
            size, special = self.length()
            if special and size == 3:
                size = self.number()
                self.number()
            elif special:
                size = 1 << size
            self.pass_by(size)

    def old_scores(self) -> None:
        """Members, each with a score as text."""
        for _ in range(self.number()):
            self.text()
            size = self.take(1)[0]
            self.pass_by(size if size < 253 else 0)

    def scores(self) -> None:
        """Members, each with a score of eight bytes."""
        for _ in range(self.number()):
            self.text()
            self.pass_by(8)

    def nodes(self) -> None:
        """Parts of a list, each with its kind."""
        for _ in range(self.number()):
            self.number()
            self.text()

    def stream(self, newer: int) -> None:
        """Entries, facts, groups with what is pending, and consumers."""
        self.text(2 * self.number())
        for _ in range(8 if newer else 3):
            self.number()
        for _ in range(self.number()):
            self.text()
            for _ in range(3 if newer else 2):
                self.number()
            for _ in range(self.number()):
                self.pass_by(24)
                self.number()
            for _ in range(self.number()):
                self.text()
                self.pass_by(16 if newer > 1 else 8)
                self.pass_by(16 * self.number())

    def module(self) -> None:
        """Whatever a module has written."""
        self.number()
        while kind := self.number():
            if kind in (3, 4):
                self.pass_by(4 if kind == 3 else 8)
            elif kind == 5:
                self.text()
            else:
                self.number()

    def value(self, form: int) -> None:
        """Go past a value of that form."""
        if form in STREAMS:
            self.stream(STREAMS[form])
        elif form in _FORMS:
            _FORMS[form](self)
        else:
            raise FormatError(f"unsupported RDB value type {form}")


_FORMS: dict[int, Callable[[_Measure], None]] = {
    0: _Measure.text,
    1: lambda reader: reader.text(reader.number()),
    2: lambda reader: reader.text(reader.number()),
    3: _Measure.old_scores,
    4: lambda reader: reader.text(2 * reader.number()),
    5: _Measure.scores,
    MODULE: _Measure.module,
    **dict.fromkeys((10, 11, 12, 13, 16, 17, 20), _Measure.text),
    14: lambda reader: reader.text(reader.number()),
    18: _Measure.nodes,
}


def entries(data: bytes) -> Iterator[Entry]:
    """All that a file has, in its order. data: bytes, or what is like them. Raises `FormatError`."""
    if not MAGIC.fullmatch(data[:HEAD_BYTES]):
        raise FormatError("not an RDB file")
    reader = _Measure(data)
    reader.at = HEAD_BYTES
    database = expires_ms = 0
    while (kind := reader.take(1)[0]) != END:
        if kind == DATABASE:
            database = reader.number()
        elif kind == SECONDS:
            expires_ms = 1000 * int.from_bytes(reader.take(4), "little")
        elif kind == MILLISECONDS:
            expires_ms = int.from_bytes(reader.take(8), "little")
        elif kind == TOLD:
            reader.text(2)
        elif kind in (SIZES, SLOTS):
            for _ in range(2 if kind == SIZES else 3):
                reader.number()
        elif kind == SELDOM:
            reader.pass_by(1)
        elif kind == IDLE:
            reader.number()
        elif kind == OF_MODULE:
            reader.module()
        elif kind == FUNCTIONS:
            yield Entry(database, b"", reader.string(), 0, reader.at, is_library=True)
        else:
            key, start = reader.string(), reader.at
            reader.value(kind)
            dump = b"".join((bytes((kind,)), data[start : reader.at], VERSION, UNCHECKED))
            yield Entry(database, key, dump, expires_ms, reader.at)
            expires_ms = 0
