"""Outgoing peer connections.

Each TCP connection carries frames in one direction, after mutual authentication (see
`comity.formats.handshake`). It reconnects forever, with backoff. A frame that cannot be sent is dropped and
counted: the protocols tolerate loss, and a queue would only deliver stale messages.

The node paces and splits its messages itself (`comity.node.runtime.flow`). The buffer limits and the
splitting here are a safety net.
"""

import asyncio
import contextlib
import hmac
import random
import secrets
import ssl
from collections.abc import Sequence
from typing import cast

import msgspec

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser, Message, encode_frame_buffers, encode_parts
from comity.formats.handshake import (
    DIALLER,
    LISTENER,
    MAX_HANDSHAKE_BYTES,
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
from comity.formats.versions import UNANNOUNCED_FORMATS
from comity.observe.log import error_text
from comity.parsing.addresses import host_in
from comity.server.listener import split_address
from comity.server.peers.auth import PeerAuthenticator
from comity.server.tls_transport import TlsTransport
from comity.system.calls import set_ack_timeout, tune_connection
from comity.system.dialing import KnownHost, connect_to_any
from comity.system.forks import keep_from_children

MAX_WRITE_BUFFER_BYTES = 64 << 20
"""Frames are dropped when a connection's write buffer exceeds this."""
MAX_LARGE_QUEUE_BYTES = 320 << 20
"""A large message is dropped if it would take a connection's queue of them over this."""
LARGE_MESSAGE_BUFFER_BYTES = 1 << 20
"""The write buffer limit while sending a large message in parts, so that other frames can overtake it."""
FIRST_RETRY_S = 0.02
MAX_RETRY_S = 1.0
DIAL_TIMEOUT_S = 2.0
"""The time limit for connecting to one IP address. It excludes the DNS lookup."""
HANDSHAKE_TIMEOUT_S = 5.0
DETACHED_TIMEOUT_S = 1.5
UNCHECKED_PROGRESS = 1 << 62
"""A `Hello.progress` that is above every record. The receiver only compares that field."""
ACK_TIMEOUT_S = 5
"""A connection without TCP acknowledgements for this long is closed. Reconnecting finds a returning peer
sooner than TCP's exponential backoff would.
"""


def tune_peer_socket(transport: asyncio.Transport) -> None:
    """Disable Nagle's algorithm, and enable fast detection of a dead peer."""
    connection = transport.get_extra_info("socket")
    if connection is not None:
        tune_connection(connection, ACK_TIMEOUT_S)
        set_ack_timeout(connection, ACK_TIMEOUT_S)
        keep_from_children(connection.fileno())


class HandshakeRejected(Exception):
    """The peer rejected the connection or failed to authenticate."""


class Outbound(asyncio.Protocol):
    """The asyncio protocol of one outgoing peer connection, which performs the client side of the
    handshake.
    """

    def __init__(self, auth: PeerAuthenticator, peer: int, hello: Hello) -> None:
        self.auth = auth
        self.peer = peer
        self.hello = hello
        self.transport: asyncio.Transport | None = None
        loop = asyncio.get_running_loop()
        self.handshake: asyncio.Future[str] = loop.create_future()
        """Resolves to "" when the handshake succeeds, and to the reason when it fails."""
        self.lost: asyncio.Future[None] = loop.create_future()
        """Resolves when the connection has closed."""
        self.writable = asyncio.Event()
        """Set while the write buffer is below its limit."""
        self.writable.set()
        self.formats = UNANNOUNCED_FORMATS
        """The cluster format versions that the peer supports."""
        self.has_heard_peer = False
        """Whether the peer has sent a byte. A TCP proxy accepts connections even for a node that is down."""
        self._aborted = False
        self._parser = FrameParser(MAX_HANDSHAKE_BYTES)
        self._challenge: Challenge | None = None
        self._expected_proof = b""
        """The value with which the peer must prove that it has the cluster key; empty if either side has no
        key.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Check the peer's certificate and send the first handshake message (`Hello`)."""
        self.transport = cast("asyncio.Transport", transport)
        if self._aborted:
            self.transport.abort()  # The attempt was abandoned just as it succeeded.
            return
        tune_peer_socket(self.transport)
        self.has_heard_peer = isinstance(transport, TlsTransport)
        tls = self.auth.tls
        if tls is not None and (rejection := tls.verify_node(self.transport, self.peer)):
            self._fail(rejection)
            return
        self.transport.write(encode_hello(self.hello))

    def data_received(self, data: bytes) -> None:
        """Process the peer's handshake messages. After the handshake, it sends only a rejection."""
        self.has_heard_peer = True
        try:
            for frame in self._parser.feed(data):
                self._on_frame(frame)
        except FrameError as error:
            self._fail(str(error))

    def _on_frame(self, frame: list[Message]) -> None:
        assert self.transport is not None
        secret = self.auth.cluster_key
        if self.handshake.done():
            self._fail(decode_rejection(frame) or "unexpected handshake message")
        elif self._challenge is None:
            self._challenge = challenge = decode_challenge(frame)
            if challenge.node != self.peer:
                raise FrameError(f"that address belongs to node {challenge.node}")
            if not challenge.keyed and (rejection := self.auth.missing_key_error(self.peer)):
                raise FrameError(rejection)
            if rejection := self.auth.driver.host.peers.format_rejection(self.peer, challenge.formats):
                raise FrameError(rejection)
            self.formats, proof = challenge.formats, b""
            if challenge.keyed and secret.text:
                proof = prove(secret.key, DIALLER, self.hello, challenge)
                self._expected_proof = prove(secret.key, LISTENER, self.hello, challenge)
            self.transport.write(encode_proof(proof))
        else:
            if not hmac.compare_digest(decode_proof(frame), self._expected_proof):
                raise FrameError("the peer does not have this cluster's key")
            self.handshake.set_result("")

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def _fail(self, reason: str) -> None:
        assert self.transport is not None
        if self.handshake.done():
            self.auth.on_rejected(self.peer, reason)
        else:
            self.handshake.set_result(reason)
        self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.handshake.done():
            self.handshake.set_result("the peer closed the connection during the handshake")
        if not self.lost.done():
            self.lost.set_result(None)

    def abort(self) -> None:
        """Abort the connection, even if it is still being opened."""
        self._aborted = True
        if self.transport is not None:
            self.transport.abort()


class _DetachedOutbound(Outbound):
    """A connection on another event loop than the node's, which must therefore not report to the node."""

    def _fail(self, reason: str) -> None:
        self.abort()


class PeerLink:
    """A connection to one peer that reconnects automatically."""

    def __init__(self, auth: PeerAuthenticator, peer: int, address: str) -> None:
        self.auth = auth
        self.peer = peer
        self.address = address
        """The peer's address in the cluster membership."""
        self.host = KnownHost(host_in(address))
        self._configured_host = KnownHost(host_in(auth.configured_addresses.get(peer, address)))
        self.announced_address = auth.own_address()
        """This node's own address in the last `Hello` sent to the peer."""
        self.nonce = b""
        """The nonce of the last `Hello` sent to the peer. If the peer calls back to verify this node's
        address, the nonce shows that the `Hello` came from here.
        """
        self.transport: asyncio.Transport | None = None
        """The transport while the connection is established and authenticated; otherwise None."""
        self._try_plaintext = False
        """Whether the next attempt uses plaintext, because TLS is optional and failed."""
        self._large_messages: asyncio.Queue[Message] = asyncio.Queue()
        self._large_bytes = 0
        self._retry_now = asyncio.Event()
        self._task = auth.driver.loop.create_task(self._reconnect_forever())

    async def _reconnect_forever(self) -> None:
        """Connect, and reconnect with backoff after any failure."""
        pause_s = FIRST_RETRY_S
        address = self.address
        while True:
            uptime_s = 0.0
            refused = False
            try:
                uptime_s = await self._connect(address)
            except ConnectionRefusedError:
                # Nothing listens at the peer's address, so its process is down, unless it may have moved.
                refused = address == self.address and self.host.is_current
            except HandshakeRejected as error:
                self.auth.on_rejected(self.peer, str(error))
            except (OSError, TimeoutError, ValueError) as error:
                self.auth.driver.log_event("peer cannot be reached", peer=self.peer, error=error_text(error))
            except Exception as error:  # noqa: BLE001  # Keep reconnecting even after a bug.
                self.auth.driver.log_event("link failed", peer=self.peer, exc_info=error)
            self.auth.on_link_down(self.peer, refused)
            if not uptime_s:
                # Alternate with the configured address: if all nodes moved at once, the membership is stale.
                address = (
                    self.auth.configured_addresses.get(self.peer, address)
                    if address == self.address
                    else self.address
                )
            if uptime_s >= MAX_RETRY_S:
                pause_s = FIRST_RETRY_S
                continue
            # A peer that rejects us (another cluster or version) must not be dialled in a tight loop.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s * random.uniform(0.5, 1.0)):
                    await self._retry_now.wait()
            self._retry_now.clear()
            pause_s = min(pause_s * 1.5, MAX_RETRY_S)

    async def _connect(self, address: str) -> float:
        """Run one connection until it closes, and return how many seconds it was usable."""
        loop = self.auth.driver.loop
        host, port = split_address(address)
        resolved = await (self.host if address == self.address else self._configured_host).refresh()
        self.announced_address = self.auth.own_address()
        self.nonce = secrets.token_bytes(NONCE_BYTES)
        outbound = Outbound(self.auth, self.peer, self.auth.hello(self.nonce, peer=self.peer))
        sending = None
        try:
            await self._dial(outbound, host, resolved, port)
            try:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    reason = await outbound.handshake
            except TimeoutError:
                raise TimeoutError(f"{address} sent no handshake within {HANDSHAKE_TIMEOUT_S:g} s") from None
            if reason and not outbound.has_heard_peer:
                raise ConnectionResetError(f"{address} closed the connection without an answer")
            if reason:
                raise HandshakeRejected(reason)
            self.transport = outbound.transport
            self._large_messages, self._large_bytes = asyncio.Queue(), 0
            sending = loop.create_task(self._send_parts(outbound))
            began_s = loop.time()
            self.auth.on_link_up(self.peer, outbound.formats)
            await outbound.lost
            return loop.time() - began_s
        finally:
            self.transport = None
            if sending is not None:
                sending.cancel()
            outbound.abort()

    async def _dial(self, outbound: Outbound, host: str, resolved: Sequence[str], port: int) -> None:
        """Open the connection, with TLS if configured. If optional TLS fails, the next attempt omits it."""
        loop, tls = asyncio.get_running_loop(), self.auth.tls
        context = tls.outgoing_context if tls is not None and not self._try_plaintext else None
        self._try_plaintext = False

        async def connect(ip: str) -> None:
            if context is None:
                await loop.create_connection(lambda: outbound, ip, port)
            else:
                transport = TlsTransport(outbound, context, host)
                await transport.open(lambda factory: loop.create_connection(factory, ip, port))

        try:
            await connect_to_any(resolved, connect, DIAL_TIMEOUT_S)
        except ssl.SSLError, ConnectionResetError, ConnectionAbortedError:
            self._try_plaintext = tls is not None and context is not None and tls.optional
            raise

    def write(self, frame: bytes) -> None:
        """Write an encoded frame, or drop it if the connection is down or full. If the socket has room, the
        frame has left when this returns.
        """
        transport = self.transport
        # A broken connection keeps its transport until the task notices.
        if (
            transport is None
            or transport.is_closing()
            or transport.get_write_buffer_size() > MAX_WRITE_BUFFER_BYTES
        ):
            self.auth.frames_dropped += 1
        else:
            transport.write(frame)

    async def send_detached(self, frame: bytes) -> None:
        """Try to send one frame over a connection of its own, see `send_without_loop`."""
        hello = self.auth.hello(secrets.token_bytes(NONCE_BYTES), peer=self.peer)
        if hello.progress and self.transport is not None:
            # The peer has accepted this process, and may read later announcements before this handshake.
            hello = msgspec.structs.replace(hello, progress=UNCHECKED_PROGRESS)
        outbound = _DetachedOutbound(self.auth, self.peer, hello)
        try:
            with contextlib.suppress(OSError, ValueError):
                async with asyncio.timeout(DETACHED_TIMEOUT_S):
                    host, port = split_address(self.address)
                    await self._dial(outbound, host, self.host.addresses, port)
                    if not await outbound.handshake and outbound.transport is not None:
                        outbound.transport.write(frame)
                        outbound.transport.close()
                        await outbound.lost
        finally:
            outbound.abort()

    def send_large(self, messages: Sequence[Message]) -> None:
        """Send messages of which the last is large, or drop them if the connection is down or full.

        A single message that exceeds the frame size is queued, to be sent in parts.
        """
        transport = self.transport
        size = len(messages[0][2]) if len(messages) == 1 else 0
        if (
            transport is None
            or transport.is_closing()
            or transport.get_write_buffer_size() > MAX_WRITE_BUFFER_BYTES
        ):
            self.auth.frames_dropped += 1
        elif size <= self.auth.frame_bytes:
            transport.writelines(encode_frame_buffers(messages))
        elif self._large_bytes and self._large_bytes + size > MAX_LARGE_QUEUE_BYTES:
            self.auth.frames_dropped += 1
        else:
            self._large_bytes += size
            self._large_messages.put_nowait(messages[0])

    async def _send_parts(self, outbound: Outbound) -> None:
        """Send the queued large messages in parts, letting other frames go between the parts."""
        transport = outbound.transport
        assert transport is not None
        transport.set_write_buffer_limits(LARGE_MESSAGE_BUFFER_BYTES)
        while True:
            message = await self._large_messages.get()
            for frame in encode_parts(message):
                await outbound.writable.wait()
                if transport.is_closing():
                    return
                transport.write(frame)
                await asyncio.sleep(0)
            self._large_bytes -= len(message[2])

    def retry_now(self) -> None:
        """Cut short the reconnect backoff, because the peer has just connected to this node."""
        if self.transport is None:
            self._retry_now.set()

    def close(self) -> None:
        """Close the connection and stop reconnecting."""
        self._task.cancel()
        self.host.close()
        self._configured_host.close()


def send_without_loop(links: Sequence[PeerLink], frame: bytes) -> None:
    """Try to send a frame to each peer from another thread, while the node's event loop is blocked.

    The links' own connections cannot be used, because the loop owns their buffers and their TLS state.
    """

    async def send() -> None:
        await asyncio.gather(*(link.send_detached(frame) for link in links))

    with contextlib.suppress(OSError):  # The process may be out of file descriptors.
        asyncio.run(send())
