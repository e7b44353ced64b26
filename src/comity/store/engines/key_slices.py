"""Lists the first keys of a range in slices. Some engines can do so without copying every record."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from comity.store.engines import EngineReader, EngineView
from comity.store.errors import TooManyDeletedError

KEY_SLICE_BYTES = 1 << 20
"""A slice ends early once its records have this size."""

KeyTest = Callable[[bytes], object]
KeySlice = tuple[list[bytes], dict[bytes, bytes], int]
"""Consecutive keys, the records of at least the wanted ones, and the size of these records."""


class KeyLister(ABC):
    """An engine that can leave out records."""

    @abstractmethod
    def key_slices(
        self, start: bytes, end: bytes, counts: Iterable[int], is_wanted: KeyTest
    ) -> Iterator[KeySlice]:
        """See the function `key_slices`."""


def key_slices(
    engine: EngineReader | EngineView, start: bytes, end: bytes, counts: Iterable[int], is_wanted: KeyTest
) -> Iterator[KeySlice]:
    """Yield a slice for each of `counts`, with at most so many keys. Stop where `scan_bounded` would."""
    if isinstance(engine, KeyLister):
        yield from engine.key_slices(start, end, counts, is_wanted)
        return
    stored = engine.scan_bounded(start, end, True)
    for count in counts:
        records, size = {}, 0
        with suppress(TooManyDeletedError):
            for key, record in islice(stored, count):
                records[key] = record
                if (size := size + len(record)) >= KEY_SLICE_BYTES:
                    break
        yield list(records), records, size
        if len(records) < count and size < KEY_SLICE_BYTES:
            return
