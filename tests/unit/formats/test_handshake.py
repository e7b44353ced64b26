"""The peer handshake: golden bytes, invalid first frames and the inputs of the HMAC proof."""

import hmac
from typing import Any

import msgspec
import pytest

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser, Message
from comity.formats.handshake import (
    DIALLER,
    LISTENER,
    MAX_HANDSHAKE_BYTES,
    Challenge,
    Hello,
    decode_challenge,
    decode_hello,
    decode_proof,
    encode_challenge,
    encode_hello,
    encode_proof,
    encode_rejection,
    prove,
)
from comity.formats.versions import Formats

HELLO = Hello(
    cluster="test",
    node=3,
    incarnation=7,
    peer="127.0.0.1:7100",
    redis="127.0.0.1:7000",
    directory="d1",
    nonce=b"\x01\x02",
)
CHALLENGE = Challenge(node=2, nonce=b"\x03\x04", keyed=True)
GOLDEN_HELLO = bytes.fromhex(
    "0000003b"
    "8ea39ced"
    "91"
    "93 00 ccff c4 34"
    "9b 02 a4 74657374 03 07 ae 3132372e302e302e313a37313030 ae 3132372e302e302e313a37303030 a2 6431"
    "c402 0102 c400 92 01 01 a0"
)
HELLO_WITHOUT_JOIN_TOKEN = bytes.fromhex(
    "0000003a"
    "71dc8eec"
    "91"
    "93 00 ccff c4 33"
    "9a 02 a4 74657374 03 07 ae 3132372e302e302e313a37313030 ae 3132372e302e302e313a37303030 a2 6431"
    "c402 0102 c400 92 01 01"
)
HELLO_OF_FORMAT_1 = bytes.fromhex(
    "00000037"
    "b1c6f57f"
    "91"
    "93 00 ccff c4 30"
    "99 02 a4 74657374 03 07 ae 3132372e302e302e313a37313030 ae 3132372e302e302e313a37303030 a2 6431"
    "c402 0102 c400"
)
GOLDEN_CHALLENGE = bytes.fromhex("00000012 5ae7e3d5 91 93 00 ccfe c4 0b 95 02 c402 0304 c3 c2 92 01 01")
CHALLENGE_OF_FORMAT_1 = bytes.fromhex("0000000f a85b19c4 91 93 00 ccfe c4 08 94 02 c402 0304 c3 c2")


def only_frame(data: bytes) -> list[Message]:
    (frame,) = FrameParser(MAX_HANDSHAKE_BYTES).feed(data)
    return frame


def test_hello_matches_golden_bytes() -> None:
    assert encode_hello(HELLO).hex() == GOLDEN_HELLO.hex()
    assert decode_hello(only_frame(GOLDEN_HELLO)) == HELLO
    assert decode_hello(only_frame(HELLO_WITHOUT_JOIN_TOKEN)) == HELLO


def test_challenge_matches_golden_bytes() -> None:
    assert encode_challenge(CHALLENGE).hex() == GOLDEN_CHALLENGE.hex()
    assert decode_challenge(only_frame(GOLDEN_CHALLENGE)) == CHALLENGE


def test_key_id_is_a_trailing_field_of_the_challenge() -> None:
    challenge = msgspec.structs.replace(CHALLENGE, key_id="abc")
    frame = only_frame(encode_challenge(challenge))
    assert decode_challenge(frame) == challenge
    assert msgspec.msgpack.decode(frame[0][2])[:-1] == msgspec.msgpack.decode(
        only_frame(GOLDEN_CHALLENGE)[0][2]
    )


def test_missing_format_range_defaults_to_format_1() -> None:
    assert HELLO.formats == CHALLENGE.formats == (1, 1)
    assert decode_hello(only_frame(HELLO_OF_FORMAT_1)) == HELLO
    assert decode_challenge(only_frame(CHALLENGE_OF_FORMAT_1)) == CHALLENGE


def test_a_proof_is_the_hmac_of_role_hello_and_challenge() -> None:
    # A msgpack array of the role and both messages, encoded as older nodes encode them.
    transcript = b"\x93\xc4\x0ecomity dialler" + HELLO_OF_FORMAT_1[15:] + CHALLENGE_OF_FORMAT_1[15:]
    hello = msgspec.structs.replace(HELLO, formats=Formats(1, 9))
    challenge = msgspec.structs.replace(CHALLENGE, formats=Formats(1, 9))
    assert prove(b"key", DIALLER, hello, challenge) == hmac.digest(b"key", transcript, "sha256")
    assert decode_proof(only_frame(encode_proof(b"abc"))) == b"abc"


@pytest.mark.parametrize(
    "other",
    [
        (b"other", DIALLER, HELLO, CHALLENGE),
        (b"key", LISTENER, HELLO, CHALLENGE),
        *(
            (b"key", DIALLER, msgspec.structs.replace(HELLO, **{name: value}), CHALLENGE)
            for name, value in (
                ("cluster", "t"),
                ("node", 4),
                ("incarnation", 8),
                ("directory", "d2"),
                ("nonce", b"\x01\x03"),
            )
        ),
        (b"key", DIALLER, HELLO, Challenge(node=1, nonce=b"\x03\x04", keyed=True)),
        (b"key", DIALLER, HELLO, Challenge(node=2, nonce=b"\x03\x05", keyed=True)),
    ],
)
def test_proof_is_bound_to_key_role_and_connection(other: Any) -> None:
    assert prove(*other) != prove(b"key", DIALLER, HELLO, CHALLENGE)


@pytest.mark.parametrize(
    ("messages", "message"),
    [
        ([], "did not start with a handshake"),
        ([(0, 1, b"")], "did not start with a handshake"),
        ([(1, 255, b"\x96\x02\xa1c\x01\x01\xa0\xa0")], "did not start with a handshake"),
        ([(0, 255, b"\xff")], "cannot be read"),
        ([(0, 255, b"")], "cannot be read"),
        ([(0, 255, b"\x91" * 100_000)], "cannot be read"),
        ([(0, 255, b"\x92\x03" + b"\x91" * 100_000)], "cannot be read|speaks version 3"),
        ([(0, 255, b"\x96\x01\xa1c\x01\x01\xa0\xa0")], "protocol version 1 and this node uses 2"),
        ([(0, 255, b"\x92\x03\xa1c")], "protocol version 3 and this node uses 2"),
        ([(0, 255, b"\x93\x03\x01\xa1c")], "protocol version 3 and this node uses 2"),
        ([(0, 255, b"\x91\xa1x")], "cannot be read"),
    ],
)
def test_invalid_hello_is_rejected(messages: list[Message], message: str) -> None:
    with pytest.raises(FrameError, match=message):
        decode_hello(messages)


@pytest.mark.parametrize("decode", [decode_challenge, decode_proof])
def test_rejection_is_recognized_in_place_of_challenge_or_proof(decode: Any) -> None:
    with pytest.raises(FrameError, match="this is cluster 'a'"):
        decode(only_frame(encode_rejection("this is cluster 'a'")))


def test_long_rejection_reason_fits_handshake_frame() -> None:
    with pytest.raises(FrameError, match="ééé"):
        decode_proof(only_frame(encode_rejection("é" * 5000)))
