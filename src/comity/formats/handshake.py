"""How a link between peers begins: each frame holds one small message of group 0.

    dialler   hello                                              -> listener
    dialler   <-                        challenge                   listener
    dialler   proof: HMAC-SHA256(key, "dialler", both messages)  -> listener
    dialler   <-  proof: HMAC-SHA256(key, "listener", both messages)  listener

A node without a key sends an empty proof. The listener may refuse at any time, with the reason.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import TypeVar

import msgspec

from comity.formats.errors import FrameError
from comity.formats.frames import Message, encode_frame
from comity.formats.versions import UNTOLD, Formats

PROTOCOL_VERSION = 2
HANDSHAKE_BYTES = 1 << 10
"""No frame is longer before a link is proved."""
NONCE_BYTES = 16

HELLO_KIND = 255
CHALLENGE_KIND = 254
PROOF_KIND = 253
REFUSAL_KIND = 252

PROVED_OF_HELLO, PROVED_OF_CHALLENGE = 9, 4
"""So many fields of these messages are part of what is proved."""

DIALLER = b"comity dialler"
LISTENER = b"comity listener"


class Hello(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Who dials."""

    version: int = PROTOCOL_VERSION
    cluster: str
    node: int
    incarnation: int
    peer: str = ""
    redis: str = ""
    directory: str = ""
    """The name of its data directory, if it has one."""
    nonce: bytes = b""
    """Never used before."""
    asks: bytes = b""
    """The nonce of another hello, to learn whether the listener has sent it; "" where nothing is asked."""
    formats: Formats = UNTOLD
    """Which the dialler reads."""
    invitation: str = ""
    """With which a node joins, see `comity.node.control.join_tokens`."""


class Challenge(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Who listens."""

    node: int
    nonce: bytes
    keyed: bool
    """Whether it has the cluster's key, and wants to see it."""
    sent: bool = False
    """Whether it has sent the hello that it was asked about."""
    formats: Formats = UNTOLD
    """Which the listener reads."""


class _Opening(msgspec.Struct, frozen=True, array_like=True):
    """What every version of a hello begins with."""

    version: int


Part = TypeVar("Part")

_encode = msgspec.msgpack.Encoder().encode
_hello = msgspec.msgpack.Decoder(Hello)
_opening = msgspec.msgpack.Decoder(_Opening)
_challenge = msgspec.msgpack.Decoder(Challenge)
_proof = msgspec.msgpack.Decoder(bytes)
_refusal = msgspec.msgpack.Decoder(str)


def encode_hello(hello: Hello) -> bytes:
    """The frame that opens a link."""
    return encode_frame([(0, HELLO_KIND, _encode(hello))])


def encode_challenge(challenge: Challenge) -> bytes:
    """The listener's answer."""
    return encode_frame([(0, CHALLENGE_KIND, _encode(challenge))])


def encode_proof(proof: bytes) -> bytes:
    """The frame of either's proof."""
    return encode_frame([(0, PROOF_KIND, _encode(proof))])


def encode_refusal(reason: str) -> bytes:
    """The listener's last word."""
    return encode_frame([(0, REFUSAL_KIND, _encode(reason[: HANDSHAKE_BYTES // 4]))])


def prove(key: bytes, role: bytes, hello: Hello, challenge: Challenge) -> bytes:
    """What only a node with the key can say, in this role (`DIALLER` or `LISTENER`) on this link.

    What comes after the first fields is no part of it: nodes older than format 2 do not know that.
    """
    said = msgspec.structs.astuple(hello)[:PROVED_OF_HELLO]
    answered = msgspec.structs.astuple(challenge)[:PROVED_OF_CHALLENGE]
    return hmac.digest(key, _encode((role, said, answered)), "sha256")


def decode_hello(frame: Sequence[Message]) -> Hello:
    """The hello in a first frame. Raises `FrameError` where it is not one."""
    body = _only(frame, HELLO_KIND, "the peer did not start with a handshake; is this a comity peer port?")
    version = _read(_opening, body, "hello").version
    if version != PROTOCOL_VERSION:
        raise FrameError(
            f"the peer uses protocol version {version} and this node uses {PROTOCOL_VERSION}; "
            "upgrade the older node"
        )
    return _read(_hello, body, "hello")


def decode_challenge(frame: Sequence[Message]) -> Challenge:
    """The listener's answer to a hello. Raises `FrameError`: the reason where it refuses."""
    return _read(
        _challenge, _only(frame, CHALLENGE_KIND, "the peer did not answer the handshake"), "challenge"
    )


def decode_proof(frame: Sequence[Message]) -> bytes:
    """The other's proof, empty where it has no key. Raises `FrameError`: the reason where it refuses."""
    return _read(_proof, _only(frame, PROOF_KIND, "the peer did not authenticate"), "proof")


def decode_refusal(frame: Sequence[Message]) -> str:
    """Why the listener refuses, "" where the frame says something else."""
    if len(frame) != 1 or frame[0][:2] != (0, REFUSAL_KIND):
        return ""
    return _read(_refusal, frame[0][2], "refusal")


def _only(frame: Sequence[Message], kind: int, complaint: str) -> bytes | memoryview:
    if reason := decode_refusal(frame):
        raise FrameError(reason)
    if len(frame) != 1 or frame[0][:2] != (0, kind):
        raise FrameError(complaint)
    return frame[0][2]


def _read(decoder: msgspec.msgpack.Decoder[Part], body: bytes | memoryview, what: str) -> Part:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"the peer's {what} cannot be read: {error}") from error
