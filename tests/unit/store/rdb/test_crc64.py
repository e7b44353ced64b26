"""The checksum of dumps, which shortens long data before it reads it byte by byte."""

import random

import pytest

from comity.store.rdb import crc64


def byte_by_byte(data):
    found = 0
    for at in range(len(data)):
        found = crc64.crc64(data[at : at + 1], found)
    return found


def test_checksum_matches_the_published_check_value():
    assert crc64.crc64(b"123456789") == 0xE9C6D914C4B8D9CA


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [8193, 64 * 200, 4096 * 129, 540_001])
def test_shortening_keeps_the_checksum(size):
    data = random.Random(size).randbytes(size)
    assert crc64.crc64(data) == byte_by_byte(data)


def test_folding_keeps_the_checksum_at_every_short_length():
    data = random.Random(1).randbytes(600)
    expected = 0
    for size in range(1, len(data)):
        expected = crc64.crc64(data[size - 1 : size], expected)
        assert crc64.crc64(data[:size]) == expected
