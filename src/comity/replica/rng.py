"""Deterministic random numbers for the code that does no I/O."""

import struct
from hashlib import blake2b

_WORDS = struct.Struct(">8Q")
_WORD_VALUES = 1 << 64
_FLOAT_STEPS = 1 << 53


class SeededRng:
    """A random generator determined by (seed, label), identical in every process and Python version.

    Each 64-byte block is blake2b(key=seed, label || 0x00 || counter). Not suitable for secrets.
    """

    __slots__ = ("_counter", "_label", "_seed", "_words")

    def __init__(self, seed: int, label: str) -> None:
        self._seed = (seed % (1 << 128)).to_bytes(16, "big")
        self._label = label.encode()
        self._counter = 0
        self._words: list[int] = []

    def word(self) -> int:
        """Return a random integer in [0, 2**64)."""
        if not self._words:
            payload = self._label + b"\0" + self._counter.to_bytes(8, "big")
            block = blake2b(payload, key=self._seed, digest_size=64).digest()
            self._words.extend(reversed(_WORDS.unpack(block)))
            self._counter += 1
        return self._words.pop()

    def below(self, bound: int) -> int:
        """Return a uniformly random integer in [0, bound). `bound` must be at least 1."""
        if bound < 1:
            raise ValueError(f"bound must be 1 or more, not {bound}")
        words = self._words
        while True:
            word = words.pop() if words else self.word()
            remainder = word % bound
            if word - remainder <= _WORD_VALUES - bound:
                return remainder

    def between(self, low: int, high: int) -> int:
        """Return a random integer in [low, high], both ends included."""
        return low + self.below(high - low + 1)

    def unit(self) -> float:
        """Return a random float in [0, 1) with 53 bits of precision."""
        words = self._words
        return ((words.pop() if words else self.word()) >> 11) / _FLOAT_STEPS

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.unit() < probability

    def pick[T](self, choices: list[T] | tuple[T, ...]) -> T:
        """Return a random element of `choices`."""
        return choices[self.below(len(choices))]

    def shuffled[T](self, items: list[T] | tuple[T, ...]) -> list[T]:
        """Return a shuffled copy of `items` (Fisher-Yates)."""
        result = list(items)
        for last in range(len(result) - 1, 0, -1):
            other = self.below(last + 1)
            result[last], result[other] = result[other], result[last]
        return result
