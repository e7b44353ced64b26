"""A random sample of the small values that were sent whole, which the import reads back."""

import random
from collections.abc import Iterator, Sequence

from comity.ops.transfer.payloads import string_payload
from comity.store.rdb.runs import SmallValue

SAMPLE_KEYS = 1000
MAX_SAMPLED_VALUE_BYTES = 16 << 10


class WrittenSample:
    """The latest payload and expiry time of up to `SAMPLE_KEYS` keys, chosen by reservoir sampling."""

    def __init__(self) -> None:
        self._values: dict[tuple[int, bytes], tuple[int, bytes, bool]] = {}
        """The rest of the `SmallValue` of each sampled (database, key)."""
        self._slots: list[tuple[int, bytes]] = []
        """The reservoir of (database, key) pairs. A pair stays in it after `discard`."""
        self._candidates = 0
        """The number of values offered so far that were small enough."""

    def offer(self, database: int, written: Sequence[SmallValue]) -> None:
        """Consider keys that have just been written, and forget their earlier values."""
        values, slots, chance = self._values, self._slots, random.random
        for key, expires_ms, data, is_dump in written:
            values.pop(name := (database, key), None)
            if len(data) > MAX_SAMPLED_VALUE_BYTES:
                continue
            self._candidates += 1
            if len(slots) < SAMPLE_KEYS:
                slots.append(name)
            elif (slot := chance() * self._candidates) < SAMPLE_KEYS:
                values.pop(slots[int(slot)], None)
                slots[int(slot)] = name
            else:
                continue
            values[name] = expires_ms, data, is_dump

    def discard(self, database: int, key: bytes) -> None:
        """Forget a key whose value has changed."""
        self._values.pop((database, key), None)

    def __iter__(self) -> Iterator[tuple[int, bytes, int, bytes]]:
        for name, (expires_ms, data, is_dump) in self._values.items():
            yield *name, expires_ms, data if is_dump else string_payload(data)
