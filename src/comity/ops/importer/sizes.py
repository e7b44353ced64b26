"""Estimates the sizes of a server's values, so that reading them does not make it evict keys.

Replies that wait to be sent count towards `maxmemory`, and a server builds the replies to a whole pipeline
before it sends the first. So a pipeline may ask for only `FLIGHT_BYTES`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from comity.ops.transfer.connection import Command
from comity.store.types.data_type import PAGE_ELEMENTS
from comity.store.types.registry import TYPES

FLIGHT_BYTES = 512 << 10
"""The size of the replies that one pipeline or one page asks for, unless a single reply is larger."""
MAX_REPLY_BYTES = 4 << 20
"""A value that takes more memory than this is read in parts."""
SAMPLES = b"100"
"""The number of a collection's elements from which the server estimates its size."""
ASSUMED_ELEMENT_BYTES = 16 << 10
"""The size of an element if the server does not tell sizes."""
_PREVIEWS = {each.name.encode(): each.preview for each in TYPES}
_COUNTED_IN_BYTES = {name for name, preview in _PREVIEWS.items() if "bytes" in preview.units}


class ValueSizes:
    """The estimated sizes of a batch of keys. `replies` pipelines commands, and returns errors as values."""

    def __init__(self, replies: Callable[[Sequence[Command]], Iterable[Any]], keys: list[bytes]) -> None:
        self._replies = replies
        self._bytes = self._counts({key: (b"MEMORY", b"USAGE", key, b"SAMPLES", SAMPLES) for key in keys})
        unknown = [key for key in keys if key not in self._bytes]
        large = [key for key, size in self._bytes.items() if size > FLIGHT_BYTES]
        kinds = self._ask({key: (b"TYPE", key) for key in unknown + large})
        self._lengths = self._counts(
            {key: _PREVIEWS[kind].length_read(key) for key, kind in kinds.items() if kind in _PREVIEWS}
        )
        for key in unknown:
            if kinds[key] in _COUNTED_IN_BYTES and key in self._lengths:
                self._bytes[key] = self._lengths[key]
            else:  # An element may have any size, so the key is read alone.
                self._bytes[key] = max(FLIGHT_BYTES, self._lengths.get(key, 0) * ASSUMED_ELEMENT_BYTES)

    def fits_in_reply(self, key: bytes) -> bool:
        """Return whether a value may be read with one command."""
        return self._bytes[key] <= MAX_REPLY_BYTES

    def page_elements(self, key: bytes) -> int:
        """Return how many elements of a collection to read at a time."""
        if self._bytes[key] <= FLIGHT_BYTES or not self._lengths.get(key):
            return PAGE_ELEMENTS
        fitting = max(1, FLIGHT_BYTES * self._lengths[key] // self._bytes[key])
        # Pages are part of a value's fingerprint, so they must not change with every estimate.
        return min(PAGE_ELEMENTS, 1 << (fitting.bit_length() - 1))

    def flights(self, keys: Iterable[bytes]) -> Iterator[list[bytes]]:
        """Divide keys into groups whose values may be asked for in one pipeline."""
        group: list[bytes] = []
        size = 0
        for key in keys:
            if group and size + self._bytes[key] > FLIGHT_BYTES:
                yield group
                group, size = [], 0
            group.append(key)
            size += self._bytes[key]
        if group:
            yield group

    def _ask(self, commands: dict[bytes, Command]) -> dict[bytes, Any]:
        return dict(zip(commands, self._replies([*commands.values()]), strict=True)) if commands else {}

    def _counts(self, commands: dict[bytes, Command]) -> dict[bytes, int]:
        return {key: reply for key, reply in self._ask(commands).items() if isinstance(reply, int)}
