"""Snapshot chunk encoding: golden bytes and corruption."""

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from comity.formats.errors import CorruptSnapshot
from comity.formats.snapshots import Part, decode_chunk, encode_chunk, encode_part

GOLDEN = bytes.fromhex(
    "01"  # version
    "1bb8f493"  # crc32c of the body
    "92"  # two pairs
    "92 c401 6b c403 000102"
    "92 c400 c400"
)
PAIRS = [(b"k", b"\0\1\2"), (b"", b"")]
GOLDEN_PART = bytes.fromhex(
    "02"  # version
    "1db54f5f"  # crc32c of the body
    "94 c401 6b c402 0102 01 ce00050000"  # key, bytes, offset, size of the whole value
)
PART = Part(b"k", b"\1\2", 1, 5 << 16)


def test_chunk_matches_golden_bytes() -> None:
    assert encode_chunk(PAIRS).hex() == GOLDEN.hex()
    assert decode_chunk(GOLDEN) == (PAIRS, None)


def test_value_part_matches_golden_bytes() -> None:
    assert encode_part(PART).hex() == GOLDEN_PART.hex()
    assert decode_chunk(GOLDEN_PART) == ([], PART)


def test_unknown_version_is_rejected() -> None:
    with pytest.raises(CorruptSnapshot, match="has version 3, and this node reads 1 and 2; upgrade"):
        decode_chunk(b"\3" + GOLDEN[1:])


@pytest.mark.slow
@given(st.lists(st.tuples(st.binary(max_size=40), st.binary(max_size=300)), max_size=20))
def test_chunk_round_trips(pairs: list[tuple[bytes, bytes]]) -> None:
    assert decode_chunk(encode_chunk(pairs)) == (pairs, None)


@pytest.mark.parametrize("chunk", [GOLDEN, GOLDEN_PART])
def test_every_bit_flip_is_detected(chunk: bytes) -> None:
    for bit in range(len(chunk) * 8):
        damaged = bytearray(chunk)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(CorruptSnapshot):
            decode_chunk(bytes(damaged))


@pytest.mark.parametrize("chunk", [GOLDEN, GOLDEN_PART])
def test_every_truncation_is_detected(chunk: bytes) -> None:
    for length in range(len(chunk)):
        with pytest.raises(CorruptSnapshot):
            decode_chunk(chunk[:length])
    with pytest.raises(CorruptSnapshot):
        decode_chunk(chunk + b"\0")


@given(st.binary(max_size=60))
def test_arbitrary_bytes_raise_only_corrupt_snapshot(body: bytes) -> None:
    checksum = crc32c(body).to_bytes(4, "big")
    for data in (body, b"\1" + checksum + body, b"\2" + checksum + body):
        try:
            pairs, part = decode_chunk(data)
        except CorruptSnapshot:
            continue
        assert all(type(key) is bytes and type(value) is bytes for key, value in pairs)
        assert part is None or part.offset >= 0
