"""A sans-I/O client that trusts no single replica (Castro & Liskov 1999, 4.1).

It signs each request, sends it to all replicas, and accepts a reply once f+1 have signed the same one. Reads
go through consensus like writes.
"""

from typing import Annotated, Literal

import msgspec

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.messages import (
    ORDER,
    Message,
    Natural,
    Request,
    Short,
    decode_or_none,
    encode,
)
from comity.replica import NodeId

COMMAND = b"COMITY.SIGNED"
"""The Redis command that carries a signed request."""
MAX_COMMANDS = 10_000
"""The maximum number of commands in one signed request."""


class SignedRequest(Message, frozen=True):
    """A batch of commands to execute together, at most once. The enclosing request's nonce is the session."""

    sequence: Natural
    """The sequence number within the session. 0 is a handshake, which a replica answers locally."""
    seen: Natural
    """The highest block height that the client knew to be decided when it made this request. Replicas use it
    to reject replays after they have evicted the session.
    """
    protocol: Literal[2, 3]
    """The RESP version in which to encode the replies."""
    commands: Annotated[list[list[bytes]], msgspec.Meta(max_length=MAX_COMMANDS)]


class SignedReply(Message, frozen=True):
    """One replica's signed reply to a client request."""

    request: Short
    """The digest of the request that this reply answers."""
    height: Natural
    replies: Annotated[list[bytes], msgspec.Meta(max_length=MAX_COMMANDS)] | None
    """The replies, or None if the request was skipped because it may have been executed earlier."""
    node: Natural
    signature: Short = b""

    def digest(self) -> bytes:
        """Return the digest to sign. It covers the keyspace through the request's digest."""
        return signatures.digest_of("testimony", self.request, self.height, self.replies)

    def signed(self, secret: bytes) -> bytes:
        """Sign the reply and return it encoded."""
        return encode(msgspec.structs.replace(self, signature=signatures.sign(secret, self.digest())))


REQUEST = msgspec.msgpack.Decoder(Request)
"""The decoder of the signed envelope whose payload is a `SignedRequest`."""
SIGNED_REQUEST = msgspec.msgpack.Decoder(SignedRequest)
"""The decoder of a `SignedRequest`."""
SIGNED_REPLY = msgspec.msgpack.Decoder(SignedReply)
"""The decoder of a `SignedReply`."""


class BftClient:
    """A client session with at most one request in flight."""

    def __init__(self, charter: Charter, secret: bytes, session: bytes) -> None:
        self.charter, self.secret, self.session = charter, secret, session
        self.key = signatures.public_key_of(secret)
        """This client's public key."""
        self.sequence = self.seen = 0
        """The sequence number of the last request, and the highest block height in an accepted reply."""
        self.reply_digests: dict[NodeId, bytes] = {}
        """The digest of each replica's reply to the current request."""
        self._request = b""
        """The digest of the request in flight, or b"" if there is none."""
        self.greeting = self._signed(SignedRequest(0, 0, 2, []))[1]
        """The handshake command that replaces a login on a new connection."""

    def order(self, commands: list[list[bytes]], protocol: Literal[2, 3] = 2) -> list[bytes]:
        """Sign `commands` and return the command to send to all replicas.

        Any earlier request of this session is executed before this one, or never.
        """
        self.sequence += 1
        self.reply_digests = {}
        self._request, signed_args = self._signed(SignedRequest(self.sequence, self.seen, protocol, commands))
        return signed_args

    def _signed(self, order: SignedRequest) -> tuple[bytes, list[bytes]]:
        """Sign a request, and return its digest and the Redis command that carries it."""
        request = Request(ORDER, 0, self.key, self.session, encode(order))
        digest = request.digest(self.charter.identity)
        request = msgspec.structs.replace(request, signature=signatures.sign(self.secret, digest))
        return digest, [COMMAND, self.charter.name.encode(), encode(request)]

    def on_reply(self, data: bytes) -> SignedReply | None:
        """Record a replica's reply, and return it once f+1 replicas have signed the same one."""
        reply: SignedReply | None = decode_or_none(SIGNED_REPLY, data)
        if reply is None or not self.matches_request(reply):
            return None
        digest = reply.digest()
        if not self.charter.verify_replica(reply.node, digest, reply.signature):
            return None
        self.reply_digests[reply.node] = digest
        if self.count_matching(digest) <= self.charter.max_faulty:
            return None
        self.seen, self._request = max(self.seen, reply.height), b""
        return reply

    def matches_request(self, reply: SignedReply) -> bool:
        """Return True if the reply is for the request in flight."""
        return bool(self._request) and reply.request == self._request

    def count_matching(self, digest: bytes) -> int:
        """Return the number of replicas whose reply has `digest`."""
        return list(self.reply_digests.values()).count(digest)
