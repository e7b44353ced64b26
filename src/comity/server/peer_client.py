"""The link to a peer: the sending side.

A link is one TCP connection in one direction of frames. Both ends prove who they are first (see
`comity.formats.handshake`). It is dialled again for ever, at first quickly. A frame for a peer that cannot
take it is dropped and counted: the protocols are made for loss, and a queue would only deliver stale messages
late.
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
    decode_refusal,
    encode_hello,
    encode_proof,
    prove,
)
from comity.formats.versions import UNTOLD
from comity.server.listener import split_address
from comity.server.peer_auth import PeerAuthenticator

BUFFER_BYTES = 64 << 20
"""Beyond it frames are dropped, and so are large messages behind a large one."""
AHEAD_BYTES = 1 << 20
"""So much of a large message is given to the system before the next part: what others say passes it."""
JOINED_BYTES = 64 << 10
"""With TLS, so much is sealed at once."""
FIRST_RETRY_S = 0.02
LAST_RETRY_S = 1.0
DIAL_TIMEOUT_S = 2.0
HANDSHAKE_S = 5.0
SILENCE_S = 5
"""A peer's system that acknowledges nothing for so long is not there: dialling anew finds it sooner than
TCP, whose pauses between attempts double."""


def tune(transport: asyncio.Transport) -> None:
    """Send at once, and find out soon that the other end is gone."""
    connection = transport.get_extra_info("socket")
    if connection is not None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(connection, SILENCE_S)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_S * 1000)


def keep_alive(connection: socket.socket, idle_s: int) -> None:
    """Find out that the other end is gone though nothing is sent: within about twice `idle_s` seconds."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, idle_s // 3))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


class Refused(Exception):
    """The other end does not want this link, or is not who should be there."""


class Outbound(asyncio.Protocol):
    """One connection to a peer: a handshake, then frames."""

    def __init__(self, own: PeerAuthenticator, peer: int, hello: Hello) -> None:
        self.own = own
        self.peer = peer
        self.hello = hello
        self.transport: asyncio.Transport | None = None
        loop = own.shell.loop
        self.proved: asyncio.Future[str] = loop.create_future()
        """Done once frames may be sent, with "", or may not, with the reason."""
        self.lost: asyncio.Future[None] = loop.create_future()
        self.writable = asyncio.Event()
        """Whether little of what was written waits here."""
        self.writable.set()
        self.formats = UNTOLD
        """Which the listener reads."""
        self._ended = False
        self._parser = FrameParser(HANDSHAKE_BYTES)
        self._challenge: Challenge | None = None
        self._expected = b""
        """The proof of the listener, empty where one of both has no key."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Dialled: say hello."""
        self.transport = cast("asyncio.Transport", transport)
        if self._ended:
            self.transport.abort()  # Dialling was given up just as the connection came to stand.
            return
        tune(self.transport)
        tls = self.own.tls
        if tls is not None and (objection := tls.objection(self.transport, self.peer)):
            self._give_up(objection)
            return
        self.transport.write(encode_hello(self.hello))

    def data_received(self, data: bytes) -> None:
        """The other end's part of the handshake; later only a refusal."""
        try:
            for frame in self._parser.feed(data):
                self._answered(frame)
        except FrameError as error:
            self._give_up(str(error))

    def _answered(self, frame: list[Message]) -> None:
        assert self.transport is not None
        secret = self.own.secret
        if self.proved.done():
            self._give_up(decode_refusal(frame) or "unexpected handshake message")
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
        """Much waits."""
        self.writable.clear()

    def resume_writing(self) -> None:
        """Most of it has left."""
        self.writable.set()

    def _give_up(self, reason: str) -> None:
        assert self.transport is not None
        if self.proved.done():
            self.own.refused_by(self.peer, reason)
        else:
            self.proved.set_result(reason)
        self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is gone."""
        if not self.proved.done():
            self.proved.set_result("the peer closed the connection during the handshake")
        if not self.lost.done():
            self.lost.set_result(None)

    def end(self) -> None:
        """Close the connection, whether it stands or not."""
        self._ended = True
        if self.transport is not None:
            self.transport.abort()


class PeerLink:
    """To one peer, kept open."""

    def __init__(self, own: PeerAuthenticator, peer: int, address: str) -> None:
        self.own = own
        self.peer = peer
        self.address = address
        """Where the cluster knows the peer."""
        self.nonce = b""
        """Of the last hello, so that it can be told whether this node has sent it."""
        self.current: asyncio.Transport | None = None
        """While frames can leave."""
        self._secure = False
        """Whether it has TLS."""
        self._plain = False
        """Whether the next connection does without TLS, for the peer did not speak it."""
        self._large: asyncio.Queue[Message] = asyncio.Queue()
        self._large_bytes = 0
        self._there = asyncio.Event()
        self._task = own.shell.loop.create_task(self._keep())

    async def _keep(self) -> None:
        """Dial again whenever the link is gone, whatever the reason was.

        No `asyncio.wait_for` here: until Python 3.12 it loses a cancellation that comes together with the
        result, and a link that was ended would dial for ever.
        """
        pause_s = FIRST_RETRY_S
        address = self.address
        while True:
            stood_s = 0.0
            refused = False
            try:
                stood_s = await self._connect(address)
            except ConnectionRefusedError:
                refused = address == self.address  # Nobody listens: its process is gone.
            except Refused as error:
                self.own.refused_by(self.peer, str(error))
            except (OSError, TimeoutError, ValueError) as error:
                self.own.shell.note("peer cannot be reached", peer=self.peer, error=str(error))
            except Exception as error:  # noqa: BLE001 - a defect of the link is no reason to do without it
                self.own.shell.note("link failed", peer=self.peer, exc_info=error)
            self.own.down(self.peer, refused)
            if not stood_s:
                # All nodes may have moved at once, and nobody could tell the cluster.
                address = self.own.told.get(self.peer, address) if address == self.address else self.address
            if stood_s >= LAST_RETRY_S:
                pause_s = FIRST_RETRY_S
                continue
            # A peer that refuses us (another cluster, another version) must not be dialled in a tight loop.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s * random.uniform(0.5, 1.0)):
                    await self._there.wait()
            self._there.clear()
            pause_s = min(pause_s * 1.5, LAST_RETRY_S)

    async def _connect(self, address: str) -> float:
        """One connection, from its beginning to its end; for how long frames could leave."""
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
        """Open the connection: with TLS where this node has it; where that is optional, and the other end
        does not know it yet, without."""
        loop, tls = self.own.shell.loop, self.own.tls
        if tls is not None and not self._plain:
            try:
                await loop.create_connection(lambda: outbound, host, port, ssl=tls.dials)
                return
            except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError):
                self._plain = tls.optional  # The next time.
                raise
        self._plain = False
        await loop.create_connection(lambda: outbound, host, port)

    def takes(self, messages: Sequence[Message]) -> bool:
        """Whether they are to be written as one frame now. They are not where the link is down or full, nor a
        single message that would keep others waiting: that leaves in parts."""
        transport = self.current
        size = len(messages[0][2]) if len(messages) == 1 else 0
        if transport is None or transport.is_closing() or transport.get_write_buffer_size() > BUFFER_BYTES:
            self.own.dropped += 1  # A link that breaks has a transport until its task hears of it.
        elif size <= self.own.frame_bytes:
            return True
        elif self._large_bytes and self._large_bytes + size > BUFFER_BYTES:
            self.own.dropped += 1
        else:
            self._large_bytes += size
            self._large.put_nowait(messages[0])
        return False

    def write(self, frame: Sequence[bytes | memoryview]) -> None:
        """Write a frame that it takes."""
        assert self.current is not None
        if self._secure and sum(map(len, frame)) <= JOINED_BYTES:
            frame = (b"".join(frame),)  # Each piece would be sealed by itself.
        self.current.writelines(frame)

    async def _send_large(self, outbound: Outbound) -> None:
        """Large messages, one after the other, each in parts between which other frames leave."""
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
        """The peer has just dialled this node: if it is to be dialled again, then now."""
        if self.current is None:
            self._there.set()

    def end(self) -> None:
        """Close for good."""
        self._task.cancel()
