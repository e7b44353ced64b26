"""A client that trusts no replica (Castro & Liskov 1999, 4.1), without I/O.

It signs an order, gives it to all replicas, and believes an answer that f+1 of them have signed. Reads are
ordered like writes.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.messages import ORDER, Message, Natural, Request, Short, encode, read
from comity.replica import NodeId

COMMAND = b"COMITY.SIGNED"
MOST_COMMANDS = 10_000


class SignedRequest(Message, frozen=True):
    """Commands that are carried out together, once. The nonce of its request names the session."""

    sequence: Natural
    """Grows within a session. 0 is a greeting, which a replica answers by itself."""
    seen: Natural
    """A height that was decided before: by that an old order is known, once its session is forgotten."""
    protocol: Literal[2, 3]
    commands: Annotated[list[list[bytes]], msgspec.Meta(max_length=MOST_COMMANDS)]


class SignedReply(Message, frozen=True):
    """What one replica says became of an order."""

    request: Short
    height: Natural
    replies: Annotated[list[bytes], msgspec.Meta(max_length=MOST_COMMANDS)] | None
    """None where nothing was done at that height, for it may have been done before."""
    node: Natural
    signature: Short = b""

    def digest(self) -> bytes:
        """What is signed. The digest of the request names the keyspace."""
        return signatures.digest_of("testimony", self.request, self.height, self.replies)

    def signed(self, secret: bytes) -> bytes:
        """As it is sent."""
        return encode(msgspec.structs.replace(self, signature=signatures.sign(secret, self.digest())))


REQUEST = msgspec.msgpack.Decoder(Request)
ORDERED = msgspec.msgpack.Decoder(SignedRequest)
TESTIMONY = msgspec.msgpack.Decoder(SignedReply)


class BftClient:
    """One session, with one order at a time."""

    def __init__(self, charter: Charter, secret: bytes, session: bytes) -> None:
        self.charter, self.secret, self.session = charter, secret, session
        self.key = signatures.key_of(secret)
        self.sequence = self.seen = 0
        self.said: dict[NodeId, bytes] = {}
        """The digest of what each replica has answered."""
        self._request = b""
        self.greeting = self._signed(SignedRequest(0, 0, 2, []))[1]
        """The first command on a connection, instead of a login."""

    def order(self, commands: list[list[bytes]], protocol: Literal[2, 3] = 2) -> list[bytes]:
        """The command to give to all replicas. An order before it is done before it, or never."""
        self.sequence += 1
        self.said = {}
        self._request, words = self._signed(SignedRequest(self.sequence, self.seen, protocol, commands))
        return words

    def _signed(self, order: SignedRequest) -> tuple[bytes, list[bytes]]:
        request = Request(ORDER, 0, self.key, self.session, encode(order))
        digest = request.digest(self.charter.identity)
        request = msgspec.structs.replace(request, signature=signatures.sign(self.secret, digest))
        return digest, [COMMAND, self.charter.name.encode(), encode(request)]

    def hear(self, data: bytes) -> SignedReply | None:
        """Take an answer; it is returned when it is the one with which there are enough."""
        testimony: SignedReply | None = read(TESTIMONY, data)
        if testimony is None or not self.is_about_this(testimony):
            return None
        digest = testimony.digest()
        if not self.charter.witnessed(testimony.node, digest, testimony.signature):
            return None
        self.said[testimony.node] = digest
        if self.witnesses(digest) <= self.charter.liars:
            return None
        self.seen, self._request = max(self.seen, testimony.height), b""
        return testimony

    def is_about_this(self, testimony: SignedReply) -> bool:
        """Whether it answers the order under way."""
        return bool(self._request) and testimony.request == self._request

    def witnesses(self, digest: bytes) -> int:
        """How many replicas have said the same."""
        return list(self.said.values()).count(digest)
