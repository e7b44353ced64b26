"""The checksum of dumps, which shortens long data before it reads it byte by byte."""

import random

import pytest

from comity.store.rdb import crc64


def test_checksum_matches_the_published_check_value():
    assert crc64.crc64(b"123456789") == 0xE9C6D914C4B8D9CA


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [8193, 64 * 200, 4096 * 129, 540_001])
def test_shortening_keeps_the_checksum(size, monkeypatch):
    data = random.Random(size).randbytes(size)
    fast = crc64.crc64(data)
    monkeypatch.setattr(crc64, "_BLOCK_SIZES", ())
    assert fast == crc64.crc64(data)
