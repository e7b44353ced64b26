"""Reads one state of a RocksDB database, in calls that each cross a bounded number of deleted records.

rocksdict holds the GIL while an iterator moves, so one long move stops every thread. RocksDB can give up a
move after a number of deleted records, but does not tell how far it got. A scan then continues with a nearer
upper bound, and moves that bound ahead piece by piece.

A new iterator for each piece would see later writes, even if it were made from a rocksdict snapshot. RocksDB
instead lets the bound of an iterator change between seeks, because it keeps only a pointer to it.

Unlike `steps.scan_in_steps`, this serves threads that need not pause. It works below encryption, and so can
also split the keys that expired in the same millisecond.
"""

import ctypes
from collections.abc import Callable, Generator
from typing import cast

from rocksdict import Rdict, RdictIter

from comity.store.engines.block_cache import bulk_read_options
from comity.store.errors import TooManyDeletedError

MAX_SKIPPED_RECORDS = 2048
"""The most deleted or overwritten records that one move crosses. With fewer, pieces cost more."""
READ_AHEAD_BYTES = 256 << 10
BOUND_BYTES = 64
"""The fixed length of a bound. Records whose keys agree in this many bytes are crossed in one move."""

_HIGHEST_BOUND = (1 << 8 * BOUND_BYTES) - 1


def _number(key: bytes) -> int:
    return int.from_bytes(key[:BOUND_BYTES].ljust(BOUND_BYTES, b"\0"))


def _bound(number: int) -> bytes:
    return min(number, _HIGHEST_BOUND).to_bytes(BOUND_BYTES)


class ViewCursor:
    """The reads of one thread, one at a time. They only move forward, so they need no lower bound."""

    __slots__ = ("_iterators", "_to_error", "_upper_bound")

    def __init__(self, database: Rdict, to_error: Callable[[Exception], Exception]) -> None:
        self._to_error = to_error
        self._upper_bound = _bound(_HIGHEST_BOUND)
        """A buffer that only RocksDB reads. It is overwritten in place, and rocksdict takes no `bytearray`.
        If rocksdict ever copied it, the results would stay right, because it begins above all keys.
        """
        options = bulk_read_options(READ_AHEAD_BYTES)
        options.set_iterate_upper_bound(self._upper_bound)
        unlimited = database.iter(options)
        options.set_max_skippable_internal_keys(MAX_SKIPPED_RECORDS)
        self._iterators = {False: unlimited, True: database.iter(options)}
        """By whether a move is limited to `MAX_SKIPPED_RECORDS`. Another thread may `close` at any time."""

    def close(self) -> None:
        """Release the iterators, which would keep the database open even from an error's traceback."""
        self._iterators.clear()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        iterator = self._seek(key, key + b"\0", is_limited=True)
        try:
            if iterator.key() == key:
                return cast("bytes", iterator.value())
            # This only raises errors. A seek finds an existing key before it crosses any deleted record.
            self._has_given_up(iterator)
            return None
        finally:
            del iterator

    def scan(self, start: bytes, end: bytes, may_give_up: bool = False) -> Generator[tuple[bytes, bytes]]:
        """Yield the (key, value) pairs with start <= key < end, in byte order. With `may_give_up`, raise
        `TooManyDeletedError` instead of crossing many deleted records.
        """
        stop = end
        while start < end:
            width = _number(stop) - _number(start)
            iterator, last = self._seek(start, stop, is_limited=width > 1), None
            try:
                while (key := iterator.key()) is not None and key < stop:
                    yield key, iterator.value()
                    last = key
                    iterator.next()
                has_given_up = self._has_given_up(iterator)
            finally:
                del iterator
            if has_given_up and may_give_up:
                raise TooManyDeletedError
            if has_given_up:
                start, width = start if last is None else last + b"\0", width // 4
            else:
                start, width = stop, 2 * width
            reach = _number(start) + max(width, 1)
            stop = end if reach >= _number(end) else _bound(reach)

    def _seek(self, start: bytes, end: bytes, is_limited: bool) -> RdictIter:
        if (iterator := self._iterators.get(is_limited)) is None:
            raise self._to_error(ValueError("the view is closed"))
        rounded_up = _bound(_number(end) + (len(end) > BOUND_BYTES))
        ctypes.memmove(ctypes.c_char_p(self._upper_bound), rounded_up, BOUND_BYTES)
        iterator.seek(start)
        return iterator

    def _has_given_up(self, iterator: RdictIter) -> bool:
        """Return whether the last move met too many deleted records. Raise if it failed otherwise."""
        try:
            iterator.status()
        except Exception as error:
            del iterator
            if str(error).startswith("Result incomplete"):
                return True
            raise self._to_error(error) from error
        return False
