"""The checksum of Redis dumps: CRC-64 with the Jones polynomial."""

from __future__ import annotations

from functools import cache

POLYNOMIAL = 0x95AC9329AC4BC9B5
"""The Jones polynomial in reflected bit order."""


def _table() -> list[int]:
    found = []
    for byte in range(256):
        for _ in range(8):
            byte = byte >> 1 ^ (POLYNOMIAL if byte & 1 else 0)  # noqa: PLW2901
        found.append(byte)
    return found


_TABLE = _table()
_TAPS = [bit for bit in range(64) if POLYNOMIAL >> bit & 1]
"""The positions of the set bits of `POLYNOMIAL`."""
_BLOCK_BYTES = 4096
"""The block size with which very long data is shortened. It must be a power of two."""
_FOLDED_BYTES = 64 + 8
"""The length down to which folding is quicker than the table."""


def _shortened(data: bytes) -> bytes:
    """Return 64 blocks that have the same checksum as `data`.

    Over GF(2), P(x^n) = P(x)^n if n is a power of two. So the remainder of the data modulo P(x^n) has the
    same checksum, and that long division works on whole blocks of n bits, with XOR alone.
    """
    first = len(data) % _BLOCK_BYTES  # Leading zeros do not change the checksum, so pad the first block.
    window = [0] * 63 + [int.from_bytes(data[:first].rjust(_BLOCK_BYTES, b"\0"), "little")]
    for at in range(first, len(data), _BLOCK_BYTES):
        leading = window.pop(0)
        window.append(int.from_bytes(data[at : at + _BLOCK_BYTES], "little"))
        for tap in _TAPS:
            window[tap] ^= leading
    return b"".join([block.to_bytes(_BLOCK_BYTES, "little") for block in window])


@cache
def _taps_of_power(size: int) -> list[int]:
    """Return the set bits of x^(8 * size) modulo the polynomial, in reflected order."""
    remainder = crc64(b"\x80" + bytes(size - 8))  # A checksum is the remainder of the data times x^64.
    return [bit for bit in range(64) if remainder >> bit & 1]


def _folded(data: bytes) -> bytes:
    """Return `_FOLDED_BYTES` that have the same checksum as `data`, which is longer.

    Data with a head H and a tail T of n bits is H * x^n + T. Replacing x^n by its remainder makes the product
    only 8 bytes longer than H, so that it fits into T. Each round halves the data in this way.
    """
    number, size = int.from_bytes(data, "little"), len(data)
    while size > _FOLDED_BYTES:
        tail_bytes = (1 << (size - 9).bit_length() - 1) + 8
        head_bits = 8 * (size - tail_bytes)
        head, product = number & (1 << head_bits) - 1, 0
        for tap in _taps_of_power(tail_bytes):
            product ^= head << tap
        number, size = number >> head_bits ^ product << 8 * tail_bytes - head_bits - 63, tail_bytes
    return number.to_bytes(size, "little")


def crc64(data: bytes, previous: int = 0) -> int:
    """Return the checksum of `data`, continuing from the checksum `previous` of the bytes before it."""
    if previous and len(data) >= 8:
        data = (int.from_bytes(data[:8], "little") ^ previous).to_bytes(8, "little") + data[8:]
        previous = 0
    if len(data) > 128 * _BLOCK_BYTES:
        data = _shortened(data)
    if len(data) > 2 * _FOLDED_BYTES:
        data = _folded(data)
    found = previous
    table = _TABLE
    for byte in data:
        found = table[(found ^ byte) & 255] ^ found >> 8
    return found
