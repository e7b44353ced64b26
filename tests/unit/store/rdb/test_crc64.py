"""The checksum of dumps, compared with its definition."""

import random

from comity.store.rdb.crc64 import crc64


def bit_by_bit(data, found):
    for byte in data:
        found ^= byte
        for _ in range(8):
            found = found >> 1 ^ (0x95AC9329AC4BC9B5 if found & 1 else 0)
    return found


def test_checksum_matches_the_published_check_value():
    assert crc64(b"123456789") == 0xE9C6D914C4B8D9CA


def test_checksum_continues_from_an_earlier_one_at_every_length():
    rng, found = random.Random(1), 0
    for size in (*range(140), 0, 4097):
        data = rng.randbytes(size)
        expected = bit_by_bit(data, found)
        assert crc64(data, found) == crc64(bytearray(data), found) == expected
        found = expected
