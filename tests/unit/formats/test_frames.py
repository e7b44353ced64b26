"""Peer frames: golden bytes, arbitrary chunking, corruption and limits."""

import itertools
import random
import struct
import tracemalloc

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st
from tests.support.alone import alone

from comity.formats.errors import FrameError
from comity.formats.frames import (
    MAX_MESSAGES,
    PART_BYTES,
    PART_KIND,
    ZERO_COPY_BYTES,
    FrameParser,
    Message,
    MessageAssembler,
    encode_frame,
    encode_frame_buffers,
    encode_parts,
)

GOLDEN_FRAME = bytes.fromhex(
    "00000011"  # 17 bytes of body
    "9fa2b035"  # crc32c of the body
    "92"  # two messages
    "93 01 02 c403 616263"  # group 1, kind 2, b"abc"
    "93 cd0200 0c c401 ff"  # group 512, kind 12, b"\xff"
)


def test_frame_matches_golden_bytes() -> None:
    messages: list[Message] = [(1, 2, b"abc"), (512, 12, b"\xff")]
    assert encode_frame(messages).hex() == GOLDEN_FRAME.hex()
    assert FrameParser().feed(GOLDEN_FRAME) == [messages]


@pytest.mark.parametrize("size", [0, ZERO_COPY_BYTES - 1, ZERO_COPY_BYTES, 3 * ZERO_COPY_BYTES])
def test_zero_copy_pieces_equal_encoded_frame(size: int) -> None:
    messages: list[Message] = [(1, 2, b"abc"), (70000, 3, b"x" * size)]
    assert b"".join(encode_frame_buffers(messages)) == encode_frame(messages)
    assert FrameParser().feed(encode_frame(messages)) == [messages]


def test_message_part_matches_golden_bytes() -> None:
    frame = next(encode_parts((1, 2, b"abc")))
    assert frame[8:].hex() == "919301ccfbc40994020003c403616263"


@pytest.mark.parametrize("size", [1, PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES])
def test_split_message_is_reassembled_despite_interleaved_frames(size: int) -> None:
    whole: Message = (1, 2, b"x" * size)
    parser, joiner = FrameParser(), MessageAssembler(size)
    read = []
    for part in encode_parts(whole):
        assert len(part) < PART_BYTES + 100
        read += [joiner.join(frame) for frame in parser.feed(encode_frame([(3, 4, b"other")]) + part)]
    assert [frame for frame in read if frame][-1] == [whole]
    assert read.count([(3, 4, b"other")]) == -(-size // PART_BYTES)


@pytest.mark.parametrize(
    "part", [b"", b"\x94\x02\x00\x0a", b"\x94\x02\x05\x0a\xc4\x01a", b"\x94\x02\x00\x0b\xc4\x01a"]
)
def test_invalid_message_part_is_rejected(part: bytes) -> None:
    with pytest.raises(FrameError, match="invalid message part"):
        MessageAssembler(10).join([(1, PART_KIND, part)])


message = st.tuples(st.integers(0, 1 << 32), st.integers(0, 255), st.binary(max_size=300))
frames = st.lists(st.lists(message, max_size=4), max_size=6)


@pytest.mark.slow
@given(frames, st.lists(st.integers(0, 1 << 16), max_size=8))
def test_parsing_is_independent_of_chunk_boundaries(written: list[list[Message]], cuts: list[int]) -> None:
    data = b"".join(encode_frame(messages) for messages in written)
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    parser = FrameParser()
    read: list[list[Message]] = []
    for start, end in itertools.pairwise(edges):
        read += parser.feed(data[start:end])
    assert read == written
    assert parser.pending_bytes == 0


def test_every_bit_flip_is_detected() -> None:
    first, second, third = (
        encode_frame([(1, 1, b"first")]),
        encode_frame([(1, 2, b"x" * 20)]),
        encode_frame([]),
    )
    data = first + second + third
    for bit in range(len(first) * 8, (len(first) + len(second)) * 8):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        parser = FrameParser(1000)
        assert parser.feed(data[: len(first)]) == [[(1, 1, b"first")]]
        # A corrupted length may make the parser wait for more data, so pad beyond the frame limit.
        with pytest.raises(FrameError):
            parser.feed(bytes(damaged[len(first) :]) + bytes(1100))
        with pytest.raises(FrameError):
            parser.feed(first)


@pytest.mark.slow
@given(st.binary(max_size=400), st.lists(st.integers(0, 400), max_size=5))
def test_arbitrary_bytes_raise_nothing_but_frame_errors(data: bytes, cuts: list[int]) -> None:
    edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]
    parser = FrameParser(200)
    for start, end in itertools.pairwise(edges):
        try:
            parser.feed(data[start:end])
        except FrameError:
            assert parser.pending_bytes == 0
            return
        assert parser.pending_bytes <= 208


@given(st.binary(max_size=60))
def test_arbitrary_body_with_valid_checksum_raises_only_frame_error(body: bytes) -> None:
    data = len(body).to_bytes(4, "big") + crc32c(body).to_bytes(4, "big") + body
    try:
        messages = FrameParser().feed(data)
    except FrameError:
        return
    (frame,) = messages
    for group, kind, content in frame:
        assert isinstance(group, int)
        assert isinstance(kind, int)
        assert isinstance(content, bytes)


@alone
def test_frame_with_too_many_messages_is_rejected_before_decoding() -> None:
    at_limit: list[Message] = [(0, 0, b"")] * MAX_MESSAGES
    assert FrameParser().feed(encode_frame(at_limit)) == [at_limit]
    frame = encode_frame([*at_limit, (0, 0, b"")])
    tracemalloc.start()
    try:
        with pytest.raises(FrameError, match=f"more than {MAX_MESSAGES} messages"):
            FrameParser().feed(frame)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(frame)
    finally:
        tracemalloc.stop()


@alone
def test_declared_message_count_does_not_allocate_memory() -> None:
    body = bytes.fromhex("dc ffff 93 01 01 c400")
    data = len(body).to_bytes(4, "big") + crc32c(body).to_bytes(4, "big") + body
    tracemalloc.start()
    try:
        with pytest.raises(FrameError, match="cannot be read"):
            FrameParser().feed(data)
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


def test_frame_size_limit_is_exact_and_checked_at_the_header() -> None:
    frame = encode_frame([(1, 1, b"x" * 100)])
    body = len(frame) - 8
    assert FrameParser(body).feed(frame) == [[(1, 1, b"x" * 100)]]
    parser = FrameParser(body - 1)
    with pytest.raises(FrameError, match=f"a frame of {body} bytes is over the limit of {body - 1}"):
        parser.feed(frame[:8])
    assert parser.pending_bytes == 0


def test_bad_frame_fails_whole_chunk_and_closes_parser() -> None:
    good = encode_frame([(1, 1, b"good")])
    parser = FrameParser()
    # The connection is dropped. Losing the good frame is safe, because any peer message may be lost.
    with pytest.raises(FrameError):
        parser.feed(good + b"\0\0\0\1bad!x")
    with pytest.raises(FrameError, match="was closed"):
        parser.feed(good)


def test_a_large_frame_in_small_chunks_is_joined_once() -> None:
    frame = encode_frame([(1, 1, bytes(1 << 20))])
    parser = FrameParser()
    joins = 0
    for at in range(0, len(frame), 4096):
        buffered = parser._parts
        parser.feed(frame[at : at + 4096])
        joins += parser._parts is not buffered
    # One join when the header arrives and one when the frame is complete.
    assert joins == 2


@pytest.mark.parametrize("first", [1, 2, 3, 4, 7])
def test_frame_fed_byte_by_byte_is_buffered_and_parsed(first: int) -> None:
    frame = encode_frame([(1, 1, b"x" * 10)])
    parser = FrameParser()
    assert parser.feed(frame[:first]) == []
    assert parser.pending_bytes == first
    read = [found for at in range(first, len(frame)) for found in parser.feed(frame[at : at + 1])]
    assert read == [[(1, 1, b"x" * 10)]]


def test_single_frame_shortcut_agrees_with_feed_on_any_sequence_of_reads() -> None:
    rng, shortcuts = random.Random(1), 0
    for _ in range(500):
        reads = []
        for _ in range(4):
            inner = encode_frame([(1, 2, rng.randbytes(rng.randrange(40)))] * rng.randrange(3))
            outer = encode_frame([(1, 2, inner)])
            damaged = bytearray(inner)
            damaged[rng.randrange(len(inner))] ^= 1
            bodies = (b"\xdd\0\0\0\0", b"\x91\x01")  # A long array, and no message.
            invalid = [struct.pack(">II", len(body), crc32c(body)) + body for body in bodies]
            reads += rng.choices(
                [
                    [inner],
                    [inner * 2],
                    [outer[: -len(inner)], inner],
                    [bytes(damaged)],
                    invalid[:1],
                    invalid[1:],
                ],
                weights=[8, 2, 2, 1, 1, 1],
            )[0]
        short, general = FrameParser(70), FrameParser(70)
        for data in reads:
            frame = short.single_frame(data)
            try:
                expected = general.feed(data)
            except FrameError:
                assert frame is None
                with pytest.raises(FrameError):
                    short.feed(data)
            else:
                assert (short.feed(data) if frame is None else [frame]) == expected
                shortcuts += frame is not None
    assert shortcuts > 300
