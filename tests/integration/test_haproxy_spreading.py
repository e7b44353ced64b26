"""The shipped HAProxy file with `SPREAD yes`, and with faster checks.

The nodes are stand-ins whose readiness the test sets. Each answers a command with its own number.
"""

import shutil
import socket
import socketserver
import ssl
import subprocess
import threading
from contextlib import ExitStack, suppress

import pytest
from benchmarks.haproxy import haproxy
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.server.pki_dir import create_pki_directory

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs `apt-get install haproxy`")


class Site:
    def __init__(self, stack, directory):
        self.stack, self.ready, self.checks = stack, {1, 2, 3}, dict.fromkeys((1, 2, 3), 0)
        self.port, *self.node_ports = free_ports(4)
        pki, _ = create_pki_directory(directory / "secrets", "comity", {1: []})
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(pki.path / "node-1" / "node.crt", pki.path / "node-1" / "node.key")
        nodes = [(f"127.0.0.1:{port}",) * 2 for port in self.node_ports]
        self.process = haproxy(directory, self.port, nodes, str(pki.path / "ca.crt"), spread=True)
        self.file = directory / "haproxy.cfg"

    def start(self):
        for port in self.node_ports:
            server = self.stack.enter_context(
                socketserver.ThreadingTCPServer(("127.0.0.1", port), self._answer)
            )
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            self.stack.callback(server.shutdown)
        # The interval is also a check's timeout, so a shorter one would fail on a busy machine.
        text = self.file.read_text().replace("inter 2s", "inter 500ms")
        self.file.write_text(text)
        self.stack.callback(self.process.kill)
        self.process.start()

    def _answer(self, plain, _, server):
        number = self.node_ports.index(server.server_address[1]) + 1
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError), self.tls.wrap_socket(plain, server_side=True) as connection:
            while (request := connection.recv(4096)) == b"PING":
                connection.sendall(b"%d" % number)
            self.checks[number] += b"/livez" in request
            is_well = b"/livez" in request or (
                b"/readyz?keyspace=default" in request and number in self.ready
            )
            connection.sendall(b"HTTP/1.0 %d -\r\n\r\n" % (200 if is_well else 503))

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), 10)

    def route(self):
        with self.connect() as connection:
            return node_of(connection)

    def wait_for_route(self, number):
        until(f"a route to {number}", lambda: self.route() == number, retry_on=OSError)

    def wait_for_checks(self, number):
        """Wait for more liveness checks than it takes to mark a node down."""
        wanted = self.checks[number] + 5
        until("more checks", lambda: self.checks[number] >= wanted)


def node_of(connection):
    """Return the number of a connection's node, or 0 if it is closed."""
    with suppress(ConnectionError):
        connection.sendall(b"PING")
        return int(connection.recv(4096) or 0)
    return 0


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_machine_leaves_a_node_that_alone_is_not_ready_and_returns_when_it_has_no_connection(site):
    site.start()
    until("enough checks to survive a slow one", lambda: site.checks[1] >= 2)
    site.wait_for_route(1)
    with site.connect() as connection:
        assert node_of(connection) == 1
        site.ready = set()
        site.wait_for_checks(1)
        assert (node_of(connection), site.route()) == (1, 1)
        site.ready = {2, 3}
        until("the connection is closed", lambda: not node_of(connection))
    with site.connect() as connection:
        assert node_of(connection) == 2
        site.ready = {1, 2, 3}
        until("node 1 is back", lambda: "live/node1 is UP" in site.process.log.read_text())
        assert (node_of(connection), site.route()) == (2, 2)
    site.wait_for_route(1)


def test_haproxy_rejects_another_value_of_spread(site):
    site.file.write_text(site.file.read_text().replace("SPREAD yes", "SPREAD true"))
    result = subprocess.run(["haproxy", "-c", "-f", site.file], capture_output=True, text=True, check=False)
    assert result.returncode
    assert "SPREAD must be yes or no" in result.stderr
