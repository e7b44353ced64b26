"""The ports of a node that waits to raise its data; `node.control.raising` has the rule.

The node completes no handshake, so that no member records anything about it. It learns of each member from
the challenge, and the members' own attempts to connect end with a rejection.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import socket
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from ssl import SSLContext
from typing import TYPE_CHECKING, cast

from comity.formats import handshake, resp
from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser, Message
from comity.formats.handshake import Challenge, Hello
from comity.formats.requests import RequestParser
from comity.formats.versions import FLOOR, RUNNABLE
from comity.node.control.raising import UNREACHABLE, Decision, decide, waiting_reason
from comity.parsing.addresses import replace_wildcard
from comity.server.config import ServerConfig
from comity.server.disk.stored_cluster import StoredCluster
from comity.server.joining import request_challenge
from comity.server.listener import Listener, PendingConnections, bind
from comity.server.tls import Tls
from comity.system.dialing import remote_ip

if TYPE_CHECKING:
    from comity.server.admin.http import Request, Response

POLL_INTERVAL_S = 0.2
MAX_CONNECTIONS = 64
CONNECTION_TIMEOUT_S = 5.0
MAX_REQUEST_BYTES = 1 << 20


class WaitingNode:
    """Asks the members until the data may be raised, and tells everyone who connects why it waits."""

    def __init__(
        self,
        settings: ServerConfig,
        found: int,
        stored: StoredCluster,
        cluster_key: bytes,
        tls: Tls | None,
        log_event: Callable[..., None],
    ) -> None:
        self.settings, self.found, self.stored = settings, found, stored
        self.cluster_key, self.tls, self._log_event = cluster_key, tls, log_event
        self.reason = waiting_reason(found, {})
        self.callers: dict[int, str] = {}
        """The addresses of nodes that have called. They may have moved, or joined after this log ends."""
        self.transports: set[asyncio.Transport] = set()
        self.is_finalized = False
        """Whether a node of the previous release has shown that it runs at the floor."""

    async def wait(self, serves_clients: bool, on_listening: Callable[[], None]) -> int:
        """Return the format to which the data is raised. Raises `AddressError`."""
        if self.stored.format >= FLOOR:
            return min(self.stored.format, RUNNABLE.newest)
        if not self.stored.members and not self.settings.joining:
            return RUNNABLE.newest
        with ExitStack() as stack:
            self._open_ports(stack, serves_clients)
            on_listening()
            logged = ""
            while not (decision := await self._ask_members()).format:
                self.reason = waiting_reason(self.found, decision.obstacles)
                if self.reason != logged:
                    self._log_event("waiting to raise the data format", reason=(logged := self.reason))
                await asyncio.sleep(POLL_INTERVAL_S)
        return decision.format

    async def _ask_members(self) -> Decision:
        asked = {node: [*addresses] for node, addresses in self.stored.members.items()}
        for node, address in self.callers.items():
            asked.setdefault(node, []).insert(0, address)
        found = await asyncio.gather(*(self._ask(node, addresses) for node, addresses in asked.items()))
        answers = {
            node: answer
            for node, answer in zip(asked, found, strict=True)
            if node in self.stored.members or isinstance(answer, Challenge)
        }
        if self.is_finalized:
            return Decision(FLOOR)
        if not answers and not self.settings.raise_format:
            return Decision(0)  # A joining node that knows no member must wait until one calls.
        return decide(self.stored.position, answers, self.settings.raise_format)

    async def _ask(self, node: int, addresses: list[str]) -> Challenge | str:
        """Return a member's challenge, or why there is none."""
        obstacle = UNREACHABLE
        for address in addresses:
            for tls in (self.tls, None) if self.tls is not None and self.tls.optional else (self.tls,):
                try:
                    return await request_challenge(node, address, self.settings, tls)
                except FrameError as error:
                    obstacle = " ".join(str(error).split())
                except OSError, TimeoutError, ValueError:
                    continue
        return obstacle

    def _open_ports(self, stack: ExitStack, serves_clients: bool) -> None:
        settings, tls = self.settings, self.tls
        stack.callback(self._close_connections)

        def listen(
            sockets: list[socket.socket], kind: type[_Visitor], context: Callable[[Tls], SSLContext]
        ) -> None:
            visitors = PendingConnections(MAX_CONNECTIONS, CONNECTION_TIMEOUT_S)
            listener = Listener(
                sockets,
                partial(kind, self, visitors),
                lambda: MAX_CONNECTIONS,
                self._log_event,
                None if tls is None else partial(context, tls),
                tls is not None and tls.optional,
            )
            stack.callback(listener.close)

        listen(bind(settings.peer, "peer", "--peer"), _Peer, lambda each: each.peer_port_context)
        if serves_clients:
            listen(bind(settings.redis, "Redis", "--redis"), _Client, lambda each: each.client_port_context)
        if settings.admin:
            from comity.server.admin.http import HttpServer

            sockets = bind(settings.admin, "admin", "--admin")
            stack.callback(HttpServer(sockets, self._answer_http, self._log_event, tls).close)

    def _close_connections(self) -> None:
        for transport in list(self.transports):
            transport.close()

    async def _answer_http(self, request: Request) -> Response:
        """Report the node as alive, because a restart would not help it, and as not ready."""
        from comity.server.admin.http import error_response
        from comity.server.admin.probes import LIVENESS_PATH, OK

        return OK if request.path == LIVENESS_PATH else error_response(503, self.reason)


class _Visitor(asyncio.Protocol):
    """A connection that lasts at most `CONNECTION_TIMEOUT_S`, and ends with the wait."""

    transport: asyncio.Transport

    def __init__(self, node: WaitingNode, pending: PendingConnections) -> None:
        self.node, self._pending = node, pending

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._pending.add(self.transport)
        self.node.transports.add(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._pending.remove(self.transport)
        self.node.transports.discard(self.transport)


class _Client(_Visitor):
    """Answers each command with the reason."""

    def __init__(self, node: WaitingNode, pending: PendingConnections) -> None:
        super().__init__(node, pending)
        self._parser = RequestParser(MAX_REQUEST_BYTES)

    def data_received(self, data: bytes) -> None:
        count = len(self._parser.feed(data)) + bool(self._parser.error)
        self.transport.write(resp.error(f"CLUSTERDOWN {self.node.reason}") * count)
        if self._parser.error or self.transport.get_write_buffer_size() > MAX_REQUEST_BYTES:
            self.transport.close()


class _Peer(_Visitor):
    """Sends the challenge, learns from the proof, and rejects the peer."""

    def __init__(self, node: WaitingNode, pending: PendingConnections) -> None:
        super().__init__(node, pending)
        self._parser = FrameParser(handshake.MAX_HANDSHAKE_BYTES)
        self._begun: tuple[Hello, Challenge] | None = None

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._parser.feed(data):
                if self._begun is None:
                    self._on_hello(handshake.decode_hello(frame))
                else:
                    self._on_proof(frame, *self._begun)
        except FrameError as error:
            self.transport.write(handshake.encode_rejection(str(error)))
            self.transport.close()

    def _on_hello(self, hello: Hello) -> None:
        node, settings = self.node, self.node.settings
        if hello.cluster != settings.cluster:
            raise FrameError(f"this is cluster {settings.cluster!r}, not {hello.cluster!r}")
        if node.tls is not None and (rejection := node.tls.verify_node(self.transport, hello.node)):
            raise FrameError(rejection)
        if hello.formats.newest < FLOOR:
            raise self._rejection()
        challenge = Challenge(
            node=settings.node,
            nonce=secrets.token_bytes(handshake.NONCE_BYTES),
            keyed=bool(node.cluster_key),
            formats=RUNNABLE,
            data_format=node.found,
            position=node.stored.position,
        )
        self._begun = hello, challenge
        self.transport.write(handshake.encode_challenge(challenge))

    def _on_proof(self, frame: list[Message], hello: Hello, challenge: Challenge) -> None:
        """A node sends its proof only if the challenge includes the format in which it runs."""
        node, proof = self.node, handshake.decode_proof(frame)
        is_member = hello.node in node.stored.members
        if node.cluster_key:
            expected = handshake.prove(node.cluster_key, handshake.DIALLER, hello, challenge)
            is_trusted = hmac.compare_digest(proof, expected)
        else:
            is_trusted = is_member
        if is_trusted and hello.formats.newest == FLOOR:
            node.is_finalized = True
        elif is_trusted:
            node.callers[hello.node] = replace_wildcard(hello.peer, remote_ip(self.transport))
        raise self._rejection()

    def _rejection(self) -> FrameError:
        return FrameError(
            f"node {self.node.settings.node} runs a newer version, to which format {self.node.found} has no "
            "rolling upgrade; stop all members and start them with that version, or start that node with its "
            "old version again"
        )
