"""Reads RDB data from a sequence of chunks, in bounded memory."""

from collections.abc import Iterable

from comity.formats.errors import FormatError
from comity.store.limits import MAX_STORED_BYTES
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.reading import Reader


class TruncatedError(FormatError):
    """The file ends too early."""


class OverBudgetError(Exception):
    """The data since `FileReader.mark` is larger than its budget."""


class FileReader(Reader):
    """An RDB reader whose `data` is a window on a file. With `sums`, it computes the file's checksum."""

    max_string_bytes = MAX_STORED_BYTES

    def __init__(self, chunks: Iterable[bytes], *, sums: bool = False) -> None:
        super().__init__(b"")
        self._chunks = iter(chunks)
        self._sums = sums
        self._dropped_bytes = self._dropped_checksum = 0
        self._mark: int | None = None
        self._budget = 0.0

    @property
    def position(self) -> int:
        """The number of bytes read."""
        return self._dropped_bytes + self.offset

    def checksum(self) -> int:
        """Return the checksum of the bytes read."""
        return crc64(self.data[: self.offset], self._dropped_checksum)

    def _fill(self, size: int) -> None:
        """Move the window so that it has `size` unread bytes, or all that remain."""
        dropped = self.offset if self._mark is None else self._mark
        if self._sums:
            self._dropped_checksum = crc64(self.data[:dropped], self._dropped_checksum)
        parts = [self.data[dropped:]]
        missing = self.offset + size - len(self.data)
        for chunk in self._chunks:
            parts.append(chunk)
            missing -= len(chunk)
            if missing <= 0:
                break
        self.data = b"".join(parts)
        self._dropped_bytes += dropped
        self.offset -= dropped
        if self._mark is not None:
            self._mark = 0

    def peek(self, size: int) -> bytes:
        """Return up to `size` bytes without reading them."""
        if self.offset + size > len(self.data):
            self._fill(size)
        return self.data[self.offset : self.offset + size]

    def take(self, size: int) -> bytes:
        """Read the next `size` bytes."""
        if self.offset + size > len(self.data):
            if size > MAX_STORED_BYTES:
                raise FormatError(f"a string of {size:,} bytes exceeds the limit of {MAX_STORED_BYTES:,}")
            self._fill(size)
            if self.offset + size > len(self.data):
                raise TruncatedError("the file is truncated")
        self.offset += size
        return self.data[self.offset - size : self.offset]

    def line(self, max_bytes: int) -> bytes:
        """Read a line with its line feed."""
        end = self.data.find(b"\n", self.offset, self.offset + max_bytes)
        if end >= 0:
            return self.take(end + 1 - self.offset)
        ahead = self.peek(max_bytes)
        if b"\n" in ahead:
            return self.take(ahead.index(b"\n") + 1)
        if len(ahead) < max_bytes:
            raise TruncatedError("the file is truncated")
        raise FormatError("a line is too long")

    def skip(self, size: int, expanded: int = 0) -> None:
        """Skip `size` bytes, which would be `expanded` bytes if they were decompressed."""
        if self._mark is not None:
            self._budget -= max(size, expanded) + 1
            if self._budget < 0:
                raise OverBudgetError
            self.take(size)
            return
        while size > len(self.data) - self.offset:
            size -= len(self.data) - self.offset
            self.offset = len(self.data)
            if not self.peek(1):
                raise TruncatedError("the file is truncated")
        self.offset += size

    def mark(self, budget: float = float("inf")) -> None:
        """Keep the bytes from here on. Skipping more than `budget` of them raises `OverBudgetError`."""
        self._mark, self._budget = self.offset, budget

    def take_marked(self) -> bytes:
        """Remove the mark, and return the bytes read since."""
        start, self._mark = self._mark, None
        return self.data[start : self.offset]

    def rewind(self) -> None:
        """Return to the mark, and remove it."""
        assert self._mark is not None
        self.offset, self._mark = self._mark, None
