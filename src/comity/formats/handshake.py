"""The peer handshake, with mutual challenge-response authentication.

The dialler is the node that connects. Each frame holds one small message of group 0.

    dialler   hello                                              -> listener
    dialler   <-                        challenge                   listener
    dialler   proof: HMAC-SHA256(key, "dialler", both messages)  -> listener
    dialler   <-  proof: HMAC-SHA256(key, "listener", both messages)  listener

A node without a key sends an empty proof. The listener may reject the connection at any time, with a reason.
"""

import hmac
import re
from collections.abc import Sequence

import msgspec

from comity.formats.errors import FrameError
from comity.formats.frames import Message, encode_frame
from comity.formats.versions import UNANNOUNCED_FORMATS, Formats

PROTOCOL_VERSION = 2
DIFFERENT_KEY = "has a different cluster key than"
"""Every release puts these words into its rejection of a wrong proof."""
MAX_HANDSHAKE_BYTES = 1 << 10
"""The frame size limit until a connection is authenticated."""
NONCE_BYTES = 16

HELLO_KIND = 255
CHALLENGE_KIND = 254
PROOF_KIND = 253
REJECTION_KIND = 252

SIGNED_HELLO_FIELDS, SIGNED_CHALLENGE_FIELDS = 9, 4
"""The number of leading fields of each message that the HMAC covers."""

DIALLER = b"comity dialler"
"""The role in the HMAC of the node that connects. The two roles keep a proof from being reflected."""
LISTENER = b"comity listener"


class Hello(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The first handshake message, which identifies the connecting node."""

    version: int = PROTOCOL_VERSION
    cluster: str
    node: int
    incarnation: int
    """The sender's start count, and not the random incarnation that names its requests."""
    peer: str = ""
    """The sender's peer address."""
    redis: str = ""
    """The sender's Redis address, if known."""
    directory: str = ""
    """The identifier of the sender's data directory, if it has one."""
    nonce: bytes = b""
    """A random value that is never reused."""
    asks: bytes = b""
    """The nonce of an earlier hello that this node received in the listener's name, to ask whether the
    listener really sent it. Usually empty.
    """
    formats: Formats = UNANNOUNCED_FORMATS
    """The cluster formats in which the connecting node can run."""
    invitation: str = ""
    """The join token of a new node; see `comity.node.control.join_tokens`."""
    can_stem: bool = True
    """Whether the node has the right stemmer. Sent only if false: format 11 used to require that stemmer."""
    progress: int = 0
    """How far the sender's data directory has come; see `comity.node.storage.progress`. Sent only if it is
    not 0, since format 15.
    """
    encryption: str = ""
    """Whether the sender encrypts its data; see `comity.node.groups.encryption_checks`."""


class Challenge(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The listener's response to a `Hello`."""

    node: int
    nonce: bytes
    keyed: bool
    """Whether the listener has the cluster key and requires proof of it."""
    sent: bool = False
    """Whether the listener sent the hello whose nonce is in `Hello.asks`."""
    formats: Formats = UNANNOUNCED_FORMATS
    """The cluster formats in which the listener can run."""
    key_id: str = ""
    """Identifies the listener's cluster key, if the cluster generated that key and requires TLS. Earlier
    releases omit and ignore this field. See `comity.server.joining`.
    """
    data_format: int = 0
    """The format of the listener's data, or 0 if it has none. It is below the floor only while the listener
    waits to raise it. Earlier releases omit and ignore this field and the next; see `node.control.raising`.
    """
    position: tuple[int, int] = (0, 0)
    """The term and index at which the metadata log of such a waiting node ends."""


class _HelloPrefix(msgspec.Struct, frozen=True, array_like=True):
    """The prefix that all versions of `Hello` share."""

    version: int


_encode = msgspec.msgpack.Encoder().encode
_hello = msgspec.msgpack.Decoder(Hello)
_hello_prefix_decoder = msgspec.msgpack.Decoder(_HelloPrefix)
_challenge = msgspec.msgpack.Decoder(Challenge)
_proof = msgspec.msgpack.Decoder(bytes)
"""The decoder of a proof message."""
_rejection_decoder = msgspec.msgpack.Decoder(str)


def encode_hello(hello: Hello) -> bytes:
    """Encode the frame that opens a peer connection."""
    fields = msgspec.structs.astuple(hello)
    for is_sent in (hello.encryption, hello.progress, not hello.can_stem):
        if is_sent:
            break
        fields = fields[:-1]
    return encode_frame([(0, HELLO_KIND, _encode(fields))])


def encode_challenge(challenge: Challenge) -> bytes:
    """Encode the listener's challenge as a frame."""
    fields = msgspec.structs.astuple(challenge)
    if not challenge.data_format:
        fields = fields[: -2 if challenge.key_id else -3]
    return encode_frame([(0, CHALLENGE_KIND, _encode(fields))])


def encode_proof(proof: bytes) -> bytes:
    """Encode either side's HMAC proof as a frame."""
    return encode_frame([(0, PROOF_KIND, _encode(proof))])


def different_key_rejection(dialler: int, listener: int) -> str:
    """Return the reason for rejecting a wrong proof."""
    return (
        f"node {dialler} {DIFFERENT_KEY} node {listener}, and may belong to another cluster; keep the data "
        "of both, and run `comity status`"
    )


def find_key_conflicts(text: str) -> list[tuple[int, int]]:
    """Return the dialler and the listener of each `different_key_rejection` that a text quotes."""
    found = re.findall(rf"node ([0-9]{{1,18}}) {DIFFERENT_KEY} node ([0-9]{{1,18}})", text)
    return [(int(dialler), int(listener)) for dialler, listener in found]


def encode_rejection(reason: str) -> bytes:
    """Encode the frame with which the listener rejects a connection."""
    return encode_frame([(0, REJECTION_KIND, _encode(reason[: MAX_HANDSHAKE_BYTES // 4]))])


def prove(key: bytes, role: bytes, hello: Hello, challenge: Challenge) -> bytes:
    """Return the HMAC that proves knowledge of `key` for this handshake, in the role `DIALLER` or `LISTENER`.

    Only the leading fields are covered, because nodes older than format 2 do not know the later ones.
    """
    signed_fields = msgspec.structs.astuple(hello)[:SIGNED_HELLO_FIELDS]
    answered = msgspec.structs.astuple(challenge)[:SIGNED_CHALLENGE_FIELDS]
    return hmac.digest(key, _encode((role, signed_fields, answered)), "sha256")


def decode_hello(frame: Sequence[Message]) -> Hello:
    """Decode a connection's first frame. Raise `FrameError` unless it is a hello of this protocol version."""
    body = _single_message_body(
        frame, HELLO_KIND, "the peer did not start with a handshake; is this a comity peer port?"
    )
    version = _read(_hello_prefix_decoder, body, "hello").version
    if version != PROTOCOL_VERSION:
        raise FrameError(
            f"the peer uses protocol version {version} and this node uses {PROTOCOL_VERSION}; "
            "upgrade the older node"
        )
    return _read(_hello, body, "hello")


def decode_challenge(frame: Sequence[Message]) -> Challenge:
    """Decode the listener's challenge. Raise `FrameError` if it is malformed or a rejection."""
    return _read(
        _challenge,
        _single_message_body(frame, CHALLENGE_KIND, "the peer did not answer the handshake"),
        "challenge",
    )


def decode_proof(frame: Sequence[Message]) -> bytes:
    """Decode the peer's proof, which is empty if the peer has no key.

    Raise `FrameError` if the frame is malformed or a rejection.
    """
    return _read(_proof, _single_message_body(frame, PROOF_KIND, "the peer did not authenticate"), "proof")


def decode_rejection(frame: Sequence[Message]) -> str:
    """Return the reason in a rejection frame, or an empty string for any other frame."""
    if len(frame) != 1 or frame[0][:2] != (0, REJECTION_KIND):
        return ""
    return _read(_rejection_decoder, frame[0][2], "refusal")


def _single_message_body(frame: Sequence[Message], kind: int, error_text: str) -> bytes | memoryview:
    if reason := decode_rejection(frame):
        raise FrameError(reason)
    if len(frame) != 1 or frame[0][:2] != (0, kind):
        raise FrameError(error_text)
    return frame[0][2]


def _read[Part](decoder: msgspec.msgpack.Decoder[Part], body: bytes | memoryview, what: str) -> Part:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"the peer's {what} cannot be read: {error}") from error
