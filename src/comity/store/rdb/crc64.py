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


def crc64(data: bytes) -> int:
    found = 0
    table = _TABLE
    for byte in data:
        found = table[(found ^ byte) & 255] ^ found >> 8
    return found
