"""A random sample of the small values that were sent with RESTORE or SET, which the import reads back."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

SAMPLE_KEYS = 1000
MAX_SAMPLED_VALUE_BYTES = 16 << 10


class WrittenSample:
    """The latest payload and expiry time of up to `SAMPLE_KEYS` keys, chosen by reservoir sampling."""

    def __init__(self) -> None:
        self._values: dict[tuple[int, bytes], tuple[int, bytes]] = {}
        """The expiry time and payload of each sampled (database, key)."""
        self._slots: list[tuple[int, bytes]] = []
        """The reservoir of (database, key) pairs. A pair stays in it after `discard`."""
        self._candidates = 0
        """The number of values offered so far that were small enough."""

    def offer(
        self,
        database: int,
        key: bytes,
        expires_ms: int,
        value: bytes,
        to_dump: Callable[[bytes], bytes] = bytes,
    ) -> None:
        """Consider a key that has just been written. `to_dump` is for a value that is not a payload yet."""
        if len(value) > MAX_SAMPLED_VALUE_BYTES:
            return
        self._candidates += 1
        if len(self._slots) < SAMPLE_KEYS:
            self._slots.append((database, key))
        elif (slot := random.randrange(self._candidates)) < SAMPLE_KEYS:
            self._values.pop(self._slots[slot], None)
            self._slots[slot] = database, key
        else:
            return
        self._values[database, key] = expires_ms, to_dump(value)

    def discard(self, database: int, key: bytes) -> None:
        """Forget a key whose value has changed."""
        self._values.pop((database, key), None)

    def __iter__(self) -> Iterator[tuple[int, bytes, int, bytes]]:
        return ((*name, *value) for name, value in self._values.items())
