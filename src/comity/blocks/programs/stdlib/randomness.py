"""Makes the standard library's random numbers follow the seed."""

import asyncio
import os
import random
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes

_UUID_EPOCH_TICKS = 0x01B21DD213814000
"""From 15 October 1582 to 1970, in 100 ns (RFC 9562, section 5.1)."""
_HARDWARE_ADDRESS = 0x020000000001
"""The first call of the real `uuid.getnode` may start a subprocess, or draw a random one."""


class _TimedUuids:
    """The UUIDs of RFC 9562 that hold the time. Those of `uuid` depend on the system's state."""

    def __init__(self, source: random.Random) -> None:
        self._source, self._ticks = source, 0

    def _next_ticks(self) -> int:
        self._ticks = max(self._ticks + 1, time.time_ns() // 100)
        return self._ticks

    def _uuid(
        self, version: int, high: int, node: int | None = None, clock_seq: int | None = None
    ) -> uuid.UUID:
        """Put the version into the 60 bits of `high`, and the variant before the rest."""
        node = self._source.getrandbits(48) | 1 << 40 if node is None else node
        clock_seq = self._source.getrandbits(14) if clock_seq is None else clock_seq & 0x3FFF
        middle = version << 12 | high & 0xFFF
        fields = high >> 28, high >> 12 & 0xFFFF, middle, 0x80 | clock_seq >> 8, clock_seq & 0xFF, node
        return uuid.UUID(fields=fields)

    def uuid1(self, _: object, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
        ticks = self._next_ticks() + _UUID_EPOCH_TICKS
        high = (ticks & 0xFFFFFFFF) << 28 | (ticks >> 32 & 0xFFFF) << 12 | ticks >> 48
        return self._uuid(1, high, node, clock_seq)

    def uuid6(self, _: object, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
        return self._uuid(6, self._next_ticks() + _UUID_EPOCH_TICKS, node, clock_seq)

    def uuid7(self, _: object) -> uuid.UUID:
        self._ticks = self._next_ticks() + 2  # Its 12 bits below the millisecond are coarser than a tick.
        time_ms, ticks = divmod(self._ticks, 10_000)
        return self._uuid(7, time_ms << 12 | ticks * 4096 // 10_000)


def replace_randomness(substitutes: Substitutes, source: random.Random) -> None:
    """Feed `random` and `os.urandom`, and with them `secrets` and `uuid`, from `source`."""

    def seed(real: Callable[..., None], generator: random.Random, a: Any = None, version: int = 2) -> None:
        real(generator, source.getrandbits(128) if a is None else a, version)

    # The first name seeds a generator. It stays real, so that two runs of a seed share no file.
    with suppress(OSError):
        tempfile.mktemp()  # noqa: S306
    substitutes.callback(random.setstate, random.getstate())
    random.seed(source.getrandbits(128))
    substitutes.replace(os, "urandom", lambda _, size: source.randbytes(size))
    substitutes.replace(os, "getrandom", lambda _, size, flags=0: source.randbytes(size))  # noqa: ARG005
    uuids = _TimedUuids(source)
    for name in ("uuid1", "uuid6", "uuid7"):
        substitutes.replace(uuid, name, getattr(uuids, name))
    substitutes.replace(uuid, "getnode", lambda _: _HARDWARE_ADDRESS)
    substitutes.replace(random.Random, "seed", seed)
    substitutes.replace(asyncio, "as_completed", _as_completed)


def _as_completed(real: Callable[..., Any], fs: Iterable[Any], **options: Any) -> Any:
    """Start coroutines in the given order. asyncio would start them in the order of their addresses."""
    if asyncio.isfuture(fs) or asyncio.iscoroutine(fs):
        return real(fs, **options)
    return real([asyncio.ensure_future(each) for each in dict.fromkeys(fs)], **options)
