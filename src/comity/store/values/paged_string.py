"""Large strings, which are stored in pages so that a command costs only what it touches.

Such a string is a `Value` of the kind `PAGED_STRING`. Its tree holds the pages, and its metadata is its
length. Which strings are paged follows from the log alone, so it is the same on all replicas. No reply
depends on it: code that reads a string takes a `String`, and uses only what both forms have.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from comity.store.values.pages import read_bytes, read_pieces, stored_pages
from comity.store.values.rows import Rows
from comity.store.values.value import PAGED_STRING, Value, new_value

PAGE_BYTES = 16 << 10
"""The size of a page, which is part of the stored format. A small edit rewrites one page, and reading a whole
string takes a lookup for each.
"""
MAX_WHOLE_BYTES = 256 << 10
"""A longer string is paged whenever it is stored."""
MAX_EDITED_WHOLE_BYTES = 64 << 10
"""A longer string is paged once it is edited. Until then, it is cheaper to write and read it whole."""


class PagedString:
    """Reads a paged string like `bytes`: it has a length, slices without a step, and equality. `bytes()`
    reads all of it. It is valid until the key is written.
    """

    __slots__ = ("value",)

    def __init__(self, value: Value) -> None:
        self.value = value

    def __len__(self) -> int:
        length: int = self.value.metadata
        return length

    def __getitem__(self, span: slice) -> bytes:
        start, stop, _ = span.indices(self.value.metadata)
        return read_bytes(self.value.trees[0], PAGE_BYTES, start, stop) if start < stop else b""

    def __bytes__(self) -> bytes:
        return b"".join(all_pieces(self, 0, len(self)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, bytes) and len(other) == len(self) and other == bytes(self)

    __hash__ = None  # type: ignore[assignment]


String = bytes | PagedString


def as_string(data: Any) -> String | None:
    """Return a stored value as a string, or None if it is missing or has another type."""
    if data.__class__ is Value:
        return PagedString(data) if data.kind.is_string else None
    found: bytes | None = data
    return found


def new_paged_string(data: bytes, rows: Rows) -> Value:
    """Return a paged string with the content `data`."""
    return _from_pieces(pieces(data, 0, len(data)), len(data), rows)


def join_pieces(parts: list[bytes], rows: Rows, may_page: bool) -> bytes | Value:
    """Return the string to store for parts that are aligned like `pieces`. A large one is never copied."""
    size = sum(map(len, parts))
    return _from_pieces(parts, size, rows) if may_page and size > MAX_WHOLE_BYTES else b"".join(parts)


def _from_pieces(parts: Iterable[bytes], size: int, rows: Rows) -> Value:
    value = new_value(PAGED_STRING, rows)
    value.metadata = size
    return value.fill(stored_pages(parts, PAGE_BYTES))


def pieces(data: String, start: int, stop: int) -> Iterator[bytes]:
    """Yield the bytes [start, stop) of a string, which must have them, in pieces of at most a page. From
    offset 0, the pieces of all strings align.
    """
    if isinstance(data, PagedString):
        return read_pieces(data.value.trees[0], PAGE_BYTES, start, stop)
    return (data[at : min(at + PAGE_BYTES, stop)] for at in range(start, stop, PAGE_BYTES))


def all_pieces(data: PagedString, start: int, stop: int) -> Iterator[bytes]:
    """Yield `pieces`, and leave them all in the cache, as a string that is stored whole would be. The caller
    must take all of them at once.
    """
    rows = data.value.rows.rows
    with rows.keeping_loaded_rows((stop - start) // PAGE_BYTES):
        yield from pieces(data, start, stop)
