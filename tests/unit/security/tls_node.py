"""A TLS node with real ports, running in a thread of the test process."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Queue
from typing import Any

from comity.server import certificates, pki_dir, tls
from comity.server.certificates import CertificatePair, Identity
from comity.server.config import ServerConfig
from comity.server.node import Node

REQUEST_TIMEOUT_S = 10.0


class TlsNode:
    """A TLS node and the CA that signed its certificate."""

    def __init__(self, path: Path, **settings: Any) -> None:
        self.path = path
        self.pki, self.password = pki_dir.create_pki_directory(path / "secrets", "comity", {1: ["127.0.0.1"]})
        self.notes: Queue[str] = Queue()
        given: dict[str, Any] = {
            **dict.fromkeys(("redis", "peer", "admin"), "127.0.0.1:0"),
            "engine": "memory",
            "secrets": str(path / "secrets/node-1"),
            "members": "1=127.0.0.1:1/127.0.0.1:2",
        }
        self.settings = ServerConfig(**{**given, **settings})
        self.node = Node(self.settings, lambda event, **_: self.notes.put(event))
        self.loop = asyncio.new_event_loop()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        async def main() -> None:
            await self.node.open()
            await self.node.wait_until_ready()
            await self.node.open_admin()
            self._ready.set()
            await self.node.wait_until_ended()
            await self.node.close()

        self.loop.run_until_complete(main())

    def start(self) -> None:
        """Start the node and wait until it is ready."""
        self._thread.start()
        assert self._ready.wait(REQUEST_TIMEOUT_S)

    def wait_for(self, event: str) -> None:
        """Wait until the node logs `event`."""
        while self.notes.get(timeout=REQUEST_TIMEOUT_S) != event:
            pass

    def stop(self) -> None:
        """Stop the node and wait for its thread."""
        assert self.node.driver is not None
        self.loop.call_soon_threadsafe(self.node.driver.ended.set)
        self._thread.join(REQUEST_TIMEOUT_S)

    def certificate(
        self, identity: Identity, days: int = 1, age_days: int = 0, authority: CertificatePair | None = None
    ) -> tuple[str, str]:
        """Issue a certificate dated `age_days` ago, by default from the node's CA, and return the certificate
        and key paths.
        """
        now = datetime.now(UTC) - timedelta(days=age_days)
        signed = certificates.issue(authority or self.pki.authority, identity, now, days)
        names = (
            self.path / f"{identity.kind}-{identity.name}-{age_days}.crt",
            self.path / f"{identity.kind}-{identity.name}.key",
        )
        for name, data in zip(names, signed, strict=True):
            name.write_bytes(data)
        return str(names[0]), str(names[1])

    def connect(
        self, port: int, client_cert: tuple[str, str] | None = None, max_version: ssl.TLSVersion | None = None
    ) -> ssl.SSLSocket:
        """Open a TLS connection, optionally with a client certificate and a maximum TLS version."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(self.path / "secrets" / tls.CA_CERTIFICATE_FILE)
        if max_version is not None:
            context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
            context.maximum_version = max_version
            context.set_ciphers("ALL:@SECLEVEL=0")
        if client_cert is not None:
            context.load_cert_chain(*client_cert)
        return context.wrap_socket(socket.create_connection(("127.0.0.1", port), REQUEST_TIMEOUT_S))


@contextmanager
def running_tls_node(path: Path, **settings: Any) -> Iterator[TlsNode]:
    """Run a TLS node for the duration of the block."""
    found = TlsNode(path, **settings)
    found.start()
    try:
        yield found
    finally:
        found.stop()


def answer(connection: socket.socket, *requests: Sequence[str]) -> bytes:
    """Send the commands and return the first chunk of the response."""
    for words in requests:
        body = b"".join(b"$%d\r\n%b\r\n" % (len(word), word.encode()) for word in words)
        connection.sendall(b"*%d\r\n" % len(words) + body)
    return receive(connection)


def receive(connection: socket.socket) -> bytes:
    """Return the next chunk received, or b"" if the connection was closed or TLS failed."""
    connection.settimeout(REQUEST_TIMEOUT_S)
    try:
        return connection.recv(1 << 16)
    except ssl.SSLError, ConnectionError:
        return b""
