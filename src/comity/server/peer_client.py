"""Outgoing peer connections.

Each TCP connection carries frames in one direction, after mutual authentication (see
`comity.formats.handshake`). It reconnects forever, with backoff. A frame that cannot be sent is dropped and
counted: the protocols tolerate loss, and a queue would only deliver stale messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import random
import secrets
import socket
import ssl
from collections.abc import Sequence
from typing import cast

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser, Message, encode_parts
from comity.formats.handshake import (
    DIALLER,
    HANDSHAKE_BYTES,
    LISTENER,
    NONCE_BYTES,
    Challenge,
    Hello,
    decode_challenge,
    decode_proof,
    decode_rejection,
    encode_hello,
    encode_proof,
    prove,
)
from comity.formats.versions import UNANNOUNCED
from comity.server.listener import split_address
from comity.server.peer_auth import PeerAuthenticator

BUFFER_BYTES = 64 << 20
"""Frames are dropped when a connection's write buffer, or its queue of large messages, exceeds this."""
AHEAD_BYTES = 1 << 20
"""The write buffer limit while sending a large message in parts, so that other frames can overtake it."""
JOINED_BYTES = 64 << 10
"""With TLS, the pieces of a frame up to this size are joined and encrypted together."""
FIRST_RETRY_S = 0.02
LAST_RETRY_S = 1.0
DIAL_TIMEOUT_S = 2.0
HANDSHAKE_S = 5.0
SILENCE_S = 5
"""A connection without TCP acknowledgements for this long is closed. Reconnecting finds a returning peer
sooner than TCP's exponential backoff would.
"""


def tune(transport: asyncio.Transport) -> None:
    """Disable Nagle's algorithm, and enable fast detection of a dead peer."""
    connection = transport.get_extra_info("socket")
    if connection is not None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(connection, SILENCE_S)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_S * 1000)


def keep_alive(connection: socket.socket, idle_s: int) -> None:
    """Enable TCP keepalive, which detects a dead peer within about twice `idle_s` seconds."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, idle_s // 3))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


class Refused(Exception):
    """The peer rejected the connection or failed to authenticate."""


class Outbound(asyncio.Protocol):
    """The asyncio protocol of one outgoing peer connection, which performs the dialler's handshake."""

    def __init__(self, own: PeerAuthenticator, peer: int, hello: Hello) -> None:
        self.own = own
        self.peer = peer
        self.hello = hello
        self.transport: asyncio.Transport | None = None
        loop = own.shell.loop
        self.proved: asyncio.Future[str] = loop.create_future()
        """Resolves to "" when the handshake succeeds, and to the reason when it fails."""
        self.lost: asyncio.Future[None] = loop.create_future()
        self.writable = asyncio.Event()
        """Set while the write buffer is below its limit."""
        self.writable.set()
        self.formats = UNANNOUNCED
        """The cluster format versions that the peer supports."""
        self._ended = False
        self._parser = FrameParser(HANDSHAKE_BYTES)
        self._challenge: Challenge | None = None
        self._expected = b""
        """The proof expected from the peer; empty if either side has no cluster key."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Check the peer's certificate and send the hello."""
        self.transport = cast("asyncio.Transport", transport)
        if self._ended:
            self.transport.abort()  # The attempt was abandoned just as it succeeded.
            return
        tune(self.transport)
        tls = self.own.tls
        if tls is not None and (objection := tls.objection(self.transport, self.peer)):
            self._give_up(objection)
            return
        self.transport.write(encode_hello(self.hello))

    def data_received(self, data: bytes) -> None:
        """Process the peer's handshake messages. After the handshake, it sends only a rejection."""
        try:
            for frame in self._parser.feed(data):
                self._answered(frame)
        except FrameError as error:
            self._give_up(str(error))

    def _answered(self, frame: list[Message]) -> None:
        assert self.transport is not None
        secret = self.own.secret
        if self.proved.done():
            self._give_up(decode_rejection(frame) or "unexpected handshake message")
        elif self._challenge is None:
            self._challenge = challenge = decode_challenge(frame)
            if challenge.node != self.peer:
                raise FrameError(f"that address belongs to node {challenge.node}")
            if not challenge.keyed and (objection := self.own.needs_key(self.peer)):
                raise FrameError(objection)
            if objection := self.own.shell.host.peers.unreadable(self.peer, challenge.formats):
                raise FrameError(objection)
            self.formats, proof = challenge.formats, b""
            if challenge.keyed and secret.text:
                proof = prove(secret.key, DIALLER, self.hello, challenge)
                self._expected = prove(secret.key, LISTENER, self.hello, challenge)
            self.transport.write(encode_proof(proof))
        else:
            if not hmac.compare_digest(decode_proof(frame), self._expected):
                raise FrameError("the peer does not have this cluster's key")
            self.proved.set_result("")

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def _give_up(self, reason: str) -> None:
        assert self.transport is not None
        if self.proved.done():
            self.own.refused_by(self.peer, reason)
        else:
            self.proved.set_result(reason)
        self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.proved.done():
            self.proved.set_result("the peer closed the connection during the handshake")
        if not self.lost.done():
            self.lost.set_result(None)

    def end(self) -> None:
        """Abort the connection, even if it is still being opened."""
        self._ended = True
        if self.transport is not None:
            self.transport.abort()


class PeerLink:
    """A connection to one peer that reconnects automatically."""

    def __init__(self, own: PeerAuthenticator, peer: int, address: str) -> None:
        self.own = own
        self.peer = peer
        self.address = address
        """The peer's address in the cluster membership."""
        self.nonce = b""
        """The nonce of the last hello, with which this node can confirm that it sent that hello."""
        self.current: asyncio.Transport | None = None
        """The transport while the connection is established and authenticated; otherwise None."""
        self._secure = False
        """Whether the current connection uses TLS."""
        self._plain = False
        """Whether the next attempt uses plaintext, because TLS is optional and failed."""
        self._large: asyncio.Queue[Message] = asyncio.Queue()
        self._large_bytes = 0
        self._there = asyncio.Event()
        self._task = own.shell.loop.create_task(self._keep())

    async def _keep(self) -> None:
        """Connect, and reconnect with backoff after any failure.

        This avoids `asyncio.wait_for`, which before Python 3.12 can lose a cancellation that coincides with
        the result. A closed link would then reconnect forever.
        """
        pause_s = FIRST_RETRY_S
        address = self.address
        while True:
            stood_s = 0.0
            refused = False
            try:
                stood_s = await self._connect(address)
            except ConnectionRefusedError:
                # Nothing listens at the peer's address, so its process is down.
                refused = address == self.address
            except Refused as error:
                self.own.refused_by(self.peer, str(error))
            except (OSError, TimeoutError, ValueError) as error:
                self.own.shell.note("peer cannot be reached", peer=self.peer, error=str(error))
            except Exception as error:  # noqa: BLE001  # Keep reconnecting even after a bug.
                self.own.shell.note("link failed", peer=self.peer, exc_info=error)
            self.own.down(self.peer, refused)
            if not stood_s:
                # Alternate with the configured address: if all nodes moved at once, the membership is stale.
                address = self.own.told.get(self.peer, address) if address == self.address else self.address
            if stood_s >= LAST_RETRY_S:
                pause_s = FIRST_RETRY_S
                continue
            # A peer that rejects us (another cluster or version) must not be dialled in a tight loop.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s * random.uniform(0.5, 1.0)):
                    await self._there.wait()
            self._there.clear()
            pause_s = min(pause_s * 1.5, LAST_RETRY_S)

    async def _connect(self, address: str) -> float:
        """Run one connection until it closes, and return how many seconds it was usable."""
        loop = self.own.shell.loop
        host, port = split_address(address)
        self.nonce = secrets.token_bytes(NONCE_BYTES)
        outbound = Outbound(self.own, self.peer, self.own.hello(nonce=self.nonce))
        sending = None
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                await self._dial(outbound, host, port)
            async with asyncio.timeout(HANDSHAKE_S):
                reason = await outbound.proved
            if reason:
                raise Refused(reason)
            self.current = transport = outbound.transport
            assert transport is not None
            self._secure = transport.get_extra_info("ssl_object") is not None
            self._large, self._large_bytes = asyncio.Queue(), 0
            sending = loop.create_task(self._send_large(outbound))
            began_s = loop.time()
            self.own.up(self.peer, outbound.formats)
            await outbound.lost
            return loop.time() - began_s
        finally:
            self.current = None
            if sending is not None:
                sending.cancel()
            outbound.end()

    async def _dial(self, outbound: Outbound, host: str, port: int) -> None:
        """Open the connection, with TLS if configured. If optional TLS fails, the next attempt omits it."""
        loop, tls = self.own.shell.loop, self.own.tls
        if tls is not None and not self._plain:
            try:
                await loop.create_connection(lambda: outbound, host, port, ssl=tls.dials)
                return
            except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError):
                self._plain = tls.optional
                raise
        self._plain = False
        await loop.create_connection(lambda: outbound, host, port)

    def takes(self, messages: Sequence[Message]) -> bool:
        """Return True if the caller should now `write` these messages as one frame.

        Otherwise they were dropped because the connection is down or full, or are a single large message that
        was queued to be sent in parts.
        """
        transport = self.current
        size = len(messages[0][2]) if len(messages) == 1 else 0
        if transport is None or transport.is_closing() or transport.get_write_buffer_size() > BUFFER_BYTES:
            self.own.dropped += 1  # A broken connection keeps its transport until the task notices.
        elif size <= self.own.frame_bytes:
            return True
        elif self._large_bytes and self._large_bytes + size > BUFFER_BYTES:
            self.own.dropped += 1
        else:
            self._large_bytes += size
            self._large.put_nowait(messages[0])
        return False

    def write(self, frame: Sequence[bytes | memoryview]) -> None:
        """Write an encoded frame that `admit` has accepted."""
        assert self.current is not None
        if self._secure and sum(map(len, frame)) <= JOINED_BYTES:
            frame = (b"".join(frame),)  # Otherwise each piece would become its own TLS record.
        self.current.writelines(frame)

    async def _send_large(self, outbound: Outbound) -> None:
        """Send the queued large messages in parts, letting other frames go between the parts."""
        transport = outbound.transport
        assert transport is not None
        transport.set_write_buffer_limits(AHEAD_BYTES)
        while True:
            message = await self._large.get()
            for frame in encode_parts(message):
                await outbound.writable.wait()
                if transport.is_closing():
                    return
                transport.write(frame)
                await asyncio.sleep(0)
            self._large_bytes -= len(message[2])

    def peer_is_there(self) -> None:
        """Cut short the reconnect backoff, because the peer has just connected to this node."""
        if self.current is None:
            self._there.set()

    def end(self) -> None:
        """Close the connection and stop reconnecting."""
        self._task.cancel()
