"""Seeded mutations of valid input, at the byte level or in one field of a decoded value."""

from collections.abc import Sequence
from typing import Any

import msgspec

from comity.replica import SeededRng

ENDS = (0, 1 << 7, 1 << 16, 1 << 31, 1 << 32, 1 << 62, 1 << 63)
EDGES = (-(1 << 63), *(end + step for end in ENDS for step in (-1, 0, 1)), (1 << 64) - 1)
"""Integers around common type boundaries, within the range of msgpack."""
MANY = 1000
SHORT = 200
"""Only items whose repr is shorter than this are repeated `MANY` times."""


class Mutator:
    """A source of random mutations, reproducible from its seed."""

    def __init__(self, rng: SeededRng) -> None:
        self.rng = rng
        self.numbers: Sequence[int] = EDGES
        """The values that may replace an integer."""

    def noise(self, most: int) -> bytes:
        """Return up to `most` random bytes."""
        words = [self.rng.word().to_bytes(8, "big") for _ in range(most // 8 + 1)]
        return b"".join(words)[: self.rng.below(most + 1)]

    def damaged(self, data: bytes) -> bytes:
        """Return `data` truncated, or with a span duplicated or deleted, noise inserted, or one byte
        replaced.
        """
        rng = self.rng
        start = rng.below(len(data) + 1)
        end = min(len(data), start + rng.below(32))
        match rng.below(5):
            case 0:
                return data[:start]
            case 1:
                return data[:end] + data[start:]
            case 2:
                return data[:start] + data[end:]
            case 3:
                return data[:start] + self.noise(16) + data[start:]
            case _:
                return data[:start] + bytes([rng.below(256)]) + data[start + 1 :]

    def changed(self, value: Any) -> Any:
        """Return `value` with one field changed, at any depth."""
        if isinstance(value, list | tuple) and value and not self.rng.chance(0.1):
            place = self.rng.below(len(value))
            return [*value[:place], self.changed(value[place]), *value[place + 1 :]]
        if isinstance(value, dict) and value and not self.rng.chance(0.1):
            key = self.rng.pick(list(value))
            return {**value, key: self.changed(value[key])}
        return self._another(value)

    def _another(self, value: Any) -> Any:
        rng = self.rng
        if rng.chance(0.05):
            return rng.pick((None, True, 0.5, "", b"", [], {}, -1))
        if isinstance(value, bool):
            return not value
        if isinstance(value, int):
            near = min(max(value + rng.between(-2, 2), EDGES[0]), EDGES[-1])
            return near if rng.chance(0.3) else rng.pick(tuple(self.numbers))
        if isinstance(value, str):
            return self.damaged(value.encode()).decode("latin-1")
        if isinstance(value, bytes):
            return self._inside(value)
        if isinstance(value, list | tuple) and value:
            item = rng.pick(tuple(value))
            times = MANY if len(repr(item)) < SHORT else 2
            return rng.pick(([], [*value, item], [item] * times, list(value[1:]), list(value[::-1])))
        return rng.pick(tuple(self.numbers))

    def _inside(self, data: bytes) -> bytes:
        """Mutate bytes as a nested msgpack value if they decode, or else at the byte level."""
        if data and self.rng.chance(0.7):
            try:
                return msgspec.msgpack.encode(self.changed(msgspec.msgpack.decode(data)))
            except msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError:
                pass
        return self.damaged(data)

    def pieces(self, data: bytes) -> list[bytes]:
        """Split `data` into chunks at random, as a network might."""
        if self.rng.chance(0.7):
            return [data]
        cuts = sorted(self.rng.below(len(data) + 1) for _ in range(self.rng.below(4)))
        return [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True)]
