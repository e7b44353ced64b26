"""The peer port: authenticates incoming peer connections and delivers their frames to the node.

Unauthenticated connections are limited in number, frame size and time. A peer normally proves that it has the
cluster key. If either side has no key yet, this node connects to the address listed for the peer's ID and
asks whether the handshake's first message (`Hello`) came from there.
"""

import asyncio
import hmac
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from typing import cast

from comity.formats.errors import FrameError
from comity.formats.frames import (
    MAX_FRAME_BYTES,
    MAX_ORDINARY_MESSAGES,
    PART_BYTES,
    ZERO_COPY_BYTES,
    FrameParser,
    Message,
    MessageAssembler,
    encode_frame,
)
from comity.formats.handshake import (
    DIALLER,
    LISTENER,
    MAX_HANDSHAKE_BYTES,
    NONCE_BYTES,
    Challenge,
    Hello,
    decode_challenge,
    decode_hello,
    decode_proof,
    different_key_rejection,
    encode_challenge,
    encode_hello,
    encode_proof,
    encode_rejection,
    prove,
)
from comity.node.fast_path.entry import MAX_STEP_ENVELOPES
from comity.node.runtime.turn import Envelope
from comity.observe.log import error_text
from comity.parsing.addresses import replace_wildcard
from comity.server.host_loop import HostLoop
from comity.server.listener import MAX_HANDSHAKES, Listener, PendingConnections, bind, split_address
from comity.server.peers.auth import PeerAuthenticator, not_added_reason
from comity.server.peers.client import DIAL_TIMEOUT_S, HANDSHAKE_TIMEOUT_S, PeerLink, tune_peer_socket
from comity.server.peers.cluster_key import ClusterKeyFile
from comity.server.tls import Tls
from comity.store.limits import MAX_STORED_BYTES
from comity.system.dialing import open_stream, remote_ip

MAX_UNAUTHENTICATED_CONNECTIONS = 24
"""The limit on incoming connections that have not completed the peer handshake."""
MAX_OPENING_CONNECTIONS = 8
"""Without TLS, the most accepted connections that are set up at once. Each can evict an unauthenticated
connection, so this is kept small.
"""
MAX_MESSAGES_PER_STEP = MAX_ORDINARY_MESSAGES
"""Larger batches of messages are delivered in pieces, so that other work can run in between."""
ACKNOWLEDGEMENTS_BYTES = 96
"""A read up to this size has a few acknowledgements at most, and no entries that should share an fsync."""
SOLE_GROUP_FRAMES = 8
"""After this many frames of one group in a row, its next frame no longer waits for those of other groups."""


class Inbound(asyncio.Protocol):
    """The asyncio protocol of one incoming peer connection."""

    def __init__(self, port: PeerPort) -> None:
        self.port = port
        """The `PeerPort` that accepted this connection."""
        self._driver = port.driver
        self._host = port.driver.host
        self._on_frame, self._rejected_peers = self._host.fast_path.on_frame, self._host.peers.rejected
        self.parser = FrameParser(MAX_HANDSHAKE_BYTES)
        self.assembler = MessageAssembler(MAX_STORED_BYTES + port.auth.frame_bytes)
        self.peer = 0
        """The peer's node ID once it is authenticated; 0 before."""
        self.transport: asyncio.Transport | None = None
        self._hello: Hello | None = None
        self._challenge: Challenge | None = None
        """The challenge that was sent, until the peer's proof arrives."""
        self._verifying: asyncio.Task[None] | None = None
        """The task that verifies the peer by calling back its listed address."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        tune_peer_socket(self.transport)
        self.port.unauthenticated_connections.add(self.transport)
        self.port.inbound.add(self)

    def data_received(self, data: bytes) -> None:
        """Process handshake messages or, once the peer is authenticated, its frames."""
        frame = self.parser.single_frame(data)
        if not (frame and self.peer):
            self._on_stream_data(data)
        elif frame[0][0] != self.port.sole_group:
            self._share_turn(frame)
        elif self._driver.deliver_collected or self._rejected_peers:
            self._step(frame)
        elif self._driver.step(self._on_frame, self.peer, frame):
            self._driver.flush_soon()

    def _on_stream_data(self, data: bytes) -> None:
        """Process a read that is not exactly one small, ordinary frame from an authenticated peer."""
        try:
            size_bytes = self.parser.pending_bytes + len(data)
            frames = self.parser.feed(data)
            if self.peer:
                self._driver.release_held()
                joined = [whole for frame in frames if (whole := self.assembler.join(frame))]
                is_small = size_bytes < ZERO_COPY_BYTES and 0 < sum(map(len, joined)) <= MAX_STEP_ENVELOPES
                if not (is_small and joined == frames):
                    self._on_frames(joined)
                    return
                for frame in frames if size_bytes <= ACKNOWLEDGEMENTS_BYTES else [[*chain(*frames)]]:
                    (self._share_turn if self.port.sole_group is None else self._step)(frame)
            else:
                for frame in frames:
                    self._on_handshake_frame(frame)
        except FrameError as error:
            self._reject(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up. The peer is responsible for reconnecting."""
        assert self.transport is not None
        self.port.unauthenticated_connections.remove(self.transport)
        self.port.inbound.discard(self)
        if self._verifying is not None:
            self._verifying.cancel()

    # -- handshake

    def _on_handshake_frame(self, frame: list[Message]) -> None:
        assert self.transport is not None
        port, auth = self.port, self.port.auth
        if self._hello is None:
            hello = self._hello = decode_hello(frame)
            auth.check_hello(hello)
            if auth.tls is not None and (rejection := auth.tls.verify_node(self.transport, hello.node)):
                raise FrameError(rejection)
            self._challenge = Challenge(
                node=auth.node,
                nonce=secrets.token_bytes(NONCE_BYTES),
                keyed=bool(auth.cluster_key.text),
                sent=port.has_sent_hello(hello.asks, hello.node),
                formats=self._host.peers.own_formats,
                key_id=auth.announced_key_id,
                data_format=self._host.peers.data_format,
            )
            self.transport.write(encode_challenge(self._challenge))
            return
        if self._challenge is None:
            raise FrameError("unexpected handshake message")
        hello, challenge, self._challenge = self._hello, self._challenge, None
        proof = decode_proof(frame)
        if not challenge.keyed or not proof:
            self._verifying = port.driver.loop.create_task(self._verify_by_address(hello))
            return
        if not hmac.compare_digest(proof, prove(auth.cluster_key.key, DIALLER, hello, challenge)):
            raise FrameError(different_key_rejection(hello.node, auth.node))
        auth.authenticated[hello.node] = hello.directory
        self._accept(hello, encode_proof(prove(auth.cluster_key.key, LISTENER, hello, challenge)))

    async def _verify_by_address(self, hello: Hello) -> None:
        """Authenticate a peer by calling back its listed address, because one side has no cluster key."""
        try:
            reason = self.port.auth.missing_key_error(hello.node, hello) or await self.port.verify_by_address(
                hello
            )
            if reason:
                raise FrameError(reason)
            self._accept(hello, encode_proof(b""))
        except FrameError as error:
            self._reject(str(error))

    def _accept(self, hello: Hello, proof: bytes) -> None:
        """Finish the handshake with an authenticated peer by sending `proof`. Raise `FrameError` if the node
        rejects the peer.
        """
        assert self.transport is not None
        driver = self.port.driver
        refusal = driver.deliver(
            driver.host.peers.on_handshake,
            hello.node,
            replace_wildcard(hello.peer, remote_ip(self.transport)),
            hello.incarnation,
            hello.directory,
            hello.formats,
            hello.invitation,
            hello.progress,
            hello.encryption,
        )
        if refusal == "" and driver.host.context.stemmers is not None:
            refusal = driver.deliver(driver.host.reconciler.stemming.on_handshake, hello.node, hello.can_stem)
        if refusal is None:
            return  # This node has failed.
        if refusal:
            raise FrameError(refusal)
        self.port.unauthenticated_connections.remove(self.transport)
        self.peer = hello.node
        self.parser = FrameParser(max(MAX_FRAME_BYTES, self.port.auth.frame_bytes + PART_BYTES))
        self.transport.write(proof)
        if (link := self.port.links.get(self.peer)) is not None:
            link.host.suggest(remote_ip(self.transport))
            link.retry_now()

    def _reject(self, reason: str) -> None:
        assert self.transport is not None
        if self._verifying is not None:
            self._verifying.cancel()
        self.port.rejected_connections += 1
        node = self._hello.node if self._hello is not None else 0
        planned = {"planned": True} if reason == not_added_reason(node, self.port.auth.node) else {}
        self.port.driver.log_event("peer link refused", peer=node, reason=reason, **planned)
        self.transport.write(encode_rejection(reason))
        self.transport.close()

    # -- after the handshake

    def _step(self, frame: list[Message]) -> None:
        """Offer a frame to the fast path."""
        driver = self._driver
        if driver.deliver_collected is not None:
            # The frame may complete a batch, and `BatchLinger` must then know how many commands wait.
            driver.deliver_collected()
        if driver.step(self._on_frame, self.peer, frame):
            driver.flush_soon()
        if self._rejected_peers:
            self._close_if_rejected()

    def _share_turn(self, frame: list[Message]) -> None:
        """Handle a frame while several groups are active. A step has its own fsync and frames, so the frame
        gets one only if no other input is ready.
        """
        driver, port, group = self._driver, self.port, frame[0][0]
        if port.sole_group is not None and not group:
            self._step(frame)  # The nodes' occasional reports and receipts are no reason to wait.
            return
        if group != port.last_group or group != frame[-1][0]:
            port.sole_group, port.last_group, port.frames_in_a_row = None, group, 0
        port.frames_in_a_row += 1
        if port.frames_in_a_row >= SOLE_GROUP_FRAMES:
            port.sole_group = group
            driver.release_held(is_last=True)
            self._step(frame)
        elif driver.held is None and not driver.turn_scheduled:
            driver.hold(partial(self._on_released, frame))
        else:
            driver.release_held()
            self._on_released(frame, False)

    def _on_released(self, frame: list[Message], is_alone: bool) -> None:
        if is_alone:
            self._step(frame)
            return
        self._driver.deliver(self._host.peer_input.on_frame, self.peer, frame)
        if self._rejected_peers:
            self._close_if_rejected()

    def _on_frames(self, frames: list[list[Message]]) -> None:
        if not frames:
            return
        driver = self.port.driver
        if sum(map(len, frames)) <= MAX_MESSAGES_PER_STEP:
            driver.deliver(self._deliver, frames)
            return
        messages = [message for frame in frames for message in frame]
        pieces = [
            messages[start : start + MAX_MESSAGES_PER_STEP]
            for start in range(0, len(messages), MAX_MESSAGES_PER_STEP)
        ]
        assert self.transport is not None
        self.transport.pause_reading()
        self._deliver_piece(pieces[::-1])

    def _deliver_piece(self, pieces: list[list[Message]]) -> None:
        """Deliver the last of `pieces` and schedule the rest. Resume reading when none is left."""
        assert self.transport is not None
        if pieces:
            self.port.driver.deliver(self._deliver, [pieces.pop()])
            self.port.driver.loop.call_soon(self._deliver_piece, pieces)
        elif not self.transport.is_closing():
            self.transport.resume_reading()

    def _deliver(self, frames: list[list[Message]]) -> None:
        for frame in frames:
            self._host.peer_input.on_frame(self.peer, frame)
        self._close_if_rejected()

    def _close_if_rejected(self) -> None:
        """Close the connection if the node has rejected this peer."""
        reason = self._host.peers.rejected.get(self.peer)
        if reason is not None and self.transport is not None and not self.transport.is_closing():
            self._reject(reason)


class PeerPort:
    """Manages all incoming and outgoing peer connections of a node."""

    def __init__(
        self,
        driver: HostLoop,
        secret: ClusterKeyFile,
        advertised: str,
        tls: Tls | None = None,
        addresses: Mapping[int, str] | None = None,
    ) -> None:
        self.driver = driver
        self.tls = tls
        self.auth = PeerAuthenticator(driver, secret, advertised, tls, addresses or {})
        if tls is not None:
            tls.on_reload.append(self._close_revoked)
        self.links: dict[int, PeerLink] = {}
        """The outgoing connection to each peer, by node ID."""
        self.inbound: set[Inbound] = set()
        self.last_group = self.frames_in_a_row = 0
        self.sole_group: int | None = None
        """The group to which the last `SOLE_GROUP_FRAMES` small frames have all belonged, if any."""
        self.unauthenticated_connections = PendingConnections(
            MAX_UNAUTHENTICATED_CONNECTIONS, HANDSHAKE_TIMEOUT_S
        )
        self.rejected_connections = 0
        """The number of incoming connections rejected, such as from another cluster or version."""
        self._listener: Listener | None = None
        self._large_bytes = min(ZERO_COPY_BYTES, self.auth.frame_bytes)
        """The size from which a frame's last message is not copied into the frame."""

    def listen(self, address: str) -> int:
        """Listen for peers on host:port, and return the bound port. Raises `AddressError`."""
        sockets = bind(address, "peer", "--peer")
        tls = self.tls
        self._listener = Listener(
            sockets,
            lambda: Inbound(self),
            lambda: MAX_OPENING_CONNECTIONS if tls is None else MAX_HANDSHAKES + 1,
            self.driver.log_event,
            (lambda: tls.peer_port_context) if tls is not None else None,
            tls is not None and tls.optional,
        )
        return self._listener.port

    def _close_revoked(self) -> None:
        """Close the peer connections whose certificates have been revoked."""
        assert self.tls is not None
        for transport in [each.transport for each in self.inbound] + [
            link.transport for link in self.links.values()
        ]:
            if transport is not None and self.tls.is_revoked(transport):
                transport.abort()

    # -- verification by address

    def has_sent_hello(self, nonce: bytes, peer: int) -> bool:
        """Return True if `nonce` is that of the latest handshake that this node started with `peer`."""
        link = self.links.get(peer)
        return bool(nonce) and link is not None and hmac.compare_digest(link.nonce, nonce)

    async def verify_by_address(self, hello: Hello) -> str:
        """Ask the node at a peer's listed address whether it sent this first handshake message.

        Return "" if it did, and otherwise the reason for rejecting the connection.
        """
        node = hello.node
        link, own = self.links.get(node), self.auth.node
        if link is None:
            return not_added_reason(node, own)
        try:
            challenge = await self._request_challenge(link, hello.nonce)
        except (OSError, TimeoutError, ValueError, FrameError) as error:
            return (
                f"node {node} presented no cluster key, and cannot be verified at {link.address}: "
                f"{error_text(error)}"
            )
        if challenge.node == node and challenge.sent:
            return ""
        return f"node {node} at {link.address} did not send this handshake"

    async def _request_challenge(self, link: PeerLink, nonce: bytes) -> Challenge:
        """Connect to a peer's address, ask if it sent the `Hello` with this nonce, and return its answer.

        This reuses the link's last DNS lookup, because a slow one would outlast the peer's handshake.
        """
        context = self.tls.outgoing_context if self.tls is not None else None
        reader, writer = await open_stream(
            *split_address(link.address), context, DIAL_TIMEOUT_S, link.host.addresses
        )
        try:
            writer.write(encode_hello(self.auth.hello(asks=nonce)))
            parser = FrameParser(MAX_HANDSHAKE_BYTES)
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                while data := await reader.read(MAX_HANDSHAKE_BYTES):
                    if frames := parser.feed(data):
                        return decode_challenge(frames[0])
            raise FrameError("the peer closed the connection during the handshake")
        finally:
            writer.close()

    # -- outgoing connections

    def set_peers(self, links: dict[int, str]) -> None:
        """Keep outgoing connections to exactly these peers, given as node ID -> address."""
        callers = {each.peer: remote_ip(each.transport) for each in self.inbound if each.transport}
        for peer, link in list(self.links.items()):
            # A peer that has missed this node's join knows only the address in the handshake.
            is_misinformed = peer not in callers and link.announced_address != self.auth.own_address()
            if links.get(peer) != link.address or is_misinformed:
                link.close()
                del self.links[peer]
        for peer, address in links.items():
            if peer not in self.links:
                self.links[peer] = PeerLink(self.auth, peer, address)
                self.links[peer].host.suggest(callers.get(peer, ""))

    def send(self, frames: Sequence[tuple[int, Sequence[Envelope]]]) -> None:
        """Send one frame to each listed peer. Consecutive identical frames are encoded only once, unless they
        end with a large message.
        """
        encoded, frame = None, b""
        for peer, envelopes in frames:
            link = self.links.get(peer)
            if link is None:
                self.auth.frames_dropped += 1
            elif envelopes == encoded:
                link.write(frame)
            elif len(envelopes[-1][2]) < self._large_bytes:
                encoded, frame = envelopes, encode_frame(envelopes)
                link.write(frame)
            else:
                link.send_large(envelopes)

    def broadcast(self, peers: Sequence[int], envelope: Envelope) -> bool:
        """Send one message to each peer. Return whether it is so large that it needs the event loop."""
        if len(envelope[2]) >= self._large_bytes:
            self.send([(peer, [envelope]) for peer in peers])
            return True
        frame = encode_frame((envelope,))
        for peer in peers:
            if (link := self.links.get(peer)) is None:
                self.auth.frames_dropped += 1
            else:
                link.write(frame)
        return False

    def shut_down(self) -> None:
        """Close the port and all peer connections."""
        if self._listener is not None:
            self._listener.close()
        for link in self.links.values():
            link.close()
        for inbound in list(self.inbound):
            if inbound.transport is not None:
                inbound.transport.close()
