"""The checksum of Redis dumps: CRC-64 with the Jones polynomial."""

from __future__ import annotations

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
_BLOCK_SIZES = (4096, 64)
"""The block sizes with which long data is shortened, in turn. They must be powers of two."""


def _shortened(data: bytes, block_bytes: int) -> bytes:
    """Return 64 blocks that have the same checksum as `data`.

    Over GF(2), P(x^n) = P(x)^n if n is a power of two. So the remainder of the data modulo P(x^n) has the
    same checksum, and that long division works on whole blocks of n bits, with XOR alone.
    """
    first = len(data) % block_bytes  # Leading zeros do not change the checksum, so pad the first block.
    window = [0] * 63 + [int.from_bytes(data[:first].rjust(block_bytes, b"\0"), "little")]
    for at in range(first, len(data), block_bytes):
        leading = window.pop(0)
        window.append(int.from_bytes(data[at : at + block_bytes], "little"))
        for tap in _TAPS:
            window[tap] ^= leading
    return b"".join([block.to_bytes(block_bytes, "little") for block in window])


def crc64(data: bytes, previous: int = 0) -> int:
    """Return the checksum of `data`, continuing from the checksum `previous` of the bytes before it."""
    if previous and len(data) >= 8:
        data = (int.from_bytes(data[:8], "little") ^ previous).to_bytes(8, "little") + data[8:]
        previous = 0
    for block_bytes in _BLOCK_SIZES:
        if len(data) > 128 * block_bytes:
            data = _shortened(data, block_bytes)
    found = previous
    table = _TABLE
    for byte in data:
        found = table[(found ^ byte) & 255] ^ found >> 8
    return found
