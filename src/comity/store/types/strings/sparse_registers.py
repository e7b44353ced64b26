"""Redis's sparse encoding of the registers of a HyperLogLog: a sequence of runs.

    00llllll            1 to 64 registers that are 0
    01llllll llllllll   1 to 16,384 registers that are 0
    1vvvvvll            1 to 4 registers with a value from 1 to 32

Lengths and values are stored minus one. An update splits and joins runs as Redis does, so the same elements
give the same bytes.
"""

import re
import sys
from array import array
from bisect import bisect_left, bisect_right
from functools import lru_cache

from comity.store.errors import CommandError

REGISTERS = 1 << 14
CORRUPTED = b"INVALIDOBJ Corrupted HLL object detected"

MAX_VALUE = 32
"""The highest register value that the sparse encoding can hold."""
MAX_VALUE_RUN = 4
MAX_SHORT_ZERO_RUN = 64
JOIN_STEPS = 5
"""After an update, this many runs are examined for neighbours that can be joined."""
MAX_KNOWN_STRINGS, MAX_KNOWN_STRING_BYTES = 512, 3000
"""A process remembers where the runs end in this many strings of up to this size, in at most 5 MB."""

_known_ends: dict[bytes, array[int]] = {}
"""Threads share these arrays, so none is changed."""
_LONG_ZERO_RUN = re.compile(rb"([\x40-\x7f].?)", re.DOTALL)
_VALUE_BY_BYTE = bytes((byte >> 2 & 31) + 1 if byte & 0x80 else 0 for byte in range(256))
_LENGTH_BY_BYTE = bytes((byte & (3 if byte & 0x80 else 63)) + 1 for byte in range(256))
_ZERO_RUN_BYTES = bytes(range(0x80))
_LENGTH_OR_MARK_BY_BYTE = _LENGTH_BY_BYTE[:0x40] + b"\xff" * 0x40 + _LENGTH_BY_BYTE[0x80:]
_REGISTERS_BY_BYTE = [bytes((_VALUE_BY_BYTE[byte],)) * _LENGTH_BY_BYTE[byte] for byte in range(256)]


def _encode_run(value: int, length: int) -> bytes:
    if value:
        return bytes((0x80 | value - 1 << 2 | length - 1,))
    return (0x4000 | length - 1).to_bytes(2, "big") if length > MAX_SHORT_ZERO_RUN else bytes((length - 1,))


def _long_run_length(run: bytes) -> int:
    return (int.from_bytes(run.ljust(2, b"\0"), "big") & 0x3FFF) + 1


@lru_cache(maxsize=4096)
def _long_run_words(run: bytes) -> bytes:
    return _long_run_length(run).to_bytes(2, "big") + bytes(2)


def _length_words(data: bytes) -> bytes:
    """Return a big-endian 16-bit word for each byte: the length of the run that starts there, or 0."""
    parts = _LONG_ZERO_RUN.split(data)
    lengths = b"\x40".join(parts[::2]).translate(_LENGTH_OR_MARK_BY_BYTE)
    parts[::2] = lengths.decode("latin-1").encode("utf-16-be").split(b"\0\xff")
    parts[1::2] = map(_long_run_words, parts[1::2])
    return b"".join(parts)


def _running_totals(words: bytes) -> array[int]:
    """Return the running totals of run lengths. Raise `CommandError` unless they end at `REGISTERS`.

    In base b, multiplying by b / (b - 1) = 1.111... adds each digit to all later ones, which is several
    times faster than `accumulate`. A total cannot overflow its digit before an earlier one has the top bit.
    """
    packed = ((int.from_bytes(words) << 16) // 0xFFFF).to_bytes(len(words))
    if int.from_bytes(packed[-2:]) != REGISTERS or not packed[::2].isascii():
        raise CommandError(CORRUPTED)
    totals = array("H", packed)
    if sys.byteorder == "little":
        totals.byteswap()
    return totals


def _remember(data: bytes, ends: array[int]) -> None:
    if len(data) <= MAX_KNOWN_STRING_BYTES:
        if len(_known_ends) >= MAX_KNOWN_STRINGS:
            _known_ends.clear()
        _known_ends[data] = ends


EMPTY = _encode_run(0, REGISTERS)
"""The encoding of a HyperLogLog whose registers are all 0."""


class SparseRegisters:
    """The registers in the sparse encoding `data`. The constructor raises `CommandError` if it is corrupt."""

    def __init__(self, data: bytes) -> None:
        if not 0 < len(data) <= 2 * REGISTERS:
            raise CommandError(CORRUPTED)
        if (ends := _known_ends.get(data)) is None:
            _remember(data, ends := _running_totals(_length_words(data)))
        self._original = data
        self._ends = ends[:]
        """For each byte of `data`, the index of the register after its run."""
        self.data = bytearray(data.ljust(len(self._ends), b"\0"))  # A last run may lack its second byte.

    def save(self) -> bytes:
        """Return the changed encoding, and remember its runs in place of those of the original."""
        _known_ends.pop(self._original, None)
        _remember(data := bytes(self.data), self._ends[:])
        return data

    def histogram(self) -> list[int]:
        """Return how many registers have each value from 0 to `MAX_VALUE`."""
        runs = _LONG_ZERO_RUN.sub(b"", self.data).translate(None, _ZERO_RUN_BYTES)
        counts = [0] * (MAX_VALUE + 1)
        while runs:
            others = runs.translate(None, runs[:1])
            counts[_VALUE_BY_BYTE[runs[0]]] += _LENGTH_BY_BYTE[runs[0]] * (len(runs) - len(others))
            runs = others
        counts[0] = REGISTERS - sum(counts)
        return counts

    def unpack(self) -> bytearray:
        """Return one byte for each register."""
        found = bytearray()
        for at, part in enumerate(_LONG_ZERO_RUN.split(self.data)):
            found += (
                bytes(_long_run_length(part))
                if at % 2
                else b"".join(map(_REGISTERS_BY_BYTE.__getitem__, part))
            )
        return found

    def get(self, index: int) -> int:
        """Return the value of a register."""
        return _VALUE_BY_BYTE[self.data[bisect_right(self._ends, index)]]

    def put(self, index: int, value: int, max_bytes: int) -> bool:
        """Set a register. Return False, and change nothing, if the value is too high for this encoding or
        `data` would grow beyond `max_bytes`.
        """
        if value > MAX_VALUE:
            return False
        ends = self._ends
        at = bisect_right(ends, index)
        start, end, old = ends[at - 1] if at else 0, ends[at], _VALUE_BY_BYTE[self.data[at]]
        after = bisect_right(ends, end)
        runs = ((old, start, index), (value, index, index + 1), (old, index + 1, end))
        pieces = [(_encode_run(held, stop - first), stop) for held, first, stop in runs if first < stop]
        encoded = b"".join([piece for piece, _ in pieces])
        growth = len(encoded) - (after - at)
        if growth > 0 and len(self.data) + growth > max_bytes:
            return False
        self.data[at:after] = encoded
        ends[at:after] = array("H", [stop for piece, stop in pieces for _ in piece])
        self._join_runs(bisect_left(ends, start))
        return True

    def _join_runs(self, at: int) -> None:
        data, ends = self.data, self._ends
        for _ in range(JOIN_STEPS):
            if at + 1 >= len(data):
                return
            value, length = (
                _VALUE_BY_BYTE[data[at]],
                _LENGTH_BY_BYTE[data[at]] + _LENGTH_BY_BYTE[data[at + 1]],
            )
            if value and value == _VALUE_BY_BYTE[data[at + 1]] and length <= MAX_VALUE_RUN:
                data[at : at + 2] = _encode_run(value, length)
                del ends[at]
            else:
                at = bisect_right(ends, ends[at])

    def describe(self) -> bytes:
        """Return the runs as text, in the notation of PFDEBUG DECODE."""
        runs, start = [], 0
        for byte, end in zip(self.data, self._ends, strict=True):
            if end > start:
                kind = b"v:%d," % _VALUE_BY_BYTE[byte] if byte & 0x80 else b"Z:" if byte & 0x40 else b"z:"
                runs.append(b"%b%d" % (kind, end - start))
            start = end
        return b" ".join(runs)
