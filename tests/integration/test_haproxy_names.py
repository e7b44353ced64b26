"""The shipped HAProxy file with host names.

HAProxy gets its own `/etc/hosts` and `/etc/resolv.conf`. The name server and the nodes are stand-ins on
loopback addresses, and a node answers every request with its own address.
"""

import os
import shutil
import socket
import socketserver
import ssl
import struct
import threading
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
from benchmarks.haproxy import haproxy
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.server.pki_dir import create_pki_directory

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("haproxy", "unshare"))),
    reason="needs root, haproxy and unshare",
)

NAMES = ("one.example", "two.example", "three.example")
NO_SUCH_NAME, SERVER_FAILURE, REFUSED = 3, 2, 5
ADDRESS_RECORD = 1


class Site:
    def __init__(self, stack, directory):
        self.stack, self.directory = stack, directory
        self.prefix = f"127.{os.getpid() // 256 % 250 + 1}.{os.getpid() % 256}."
        self.port, self.redis_port, self.admin_port = free_ports(3)
        self.records, self.failure, self.questions = {}, NO_SUCH_NAME, Counter()
        self.pki, _ = create_pki_directory(directory / "secrets", "comity", {1: []})
        self.certificate, node = self.pki.path / "ca.crt", self.pki.path / "node-1"
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(node / "node.crt", node / "node.key")
        self._serve(socketserver.UDPServer((self.prefix + "53", 53), self._answer_question))

    def _serve(self, server):
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.stack.callback(server.server_close)
        self.stack.callback(server.shutdown)

    def _answer_question(self, request, sender, _):
        packet, channel = request
        end = packet.index(0, 12)
        name = bytes(byte if byte > 32 else ord(".") for byte in packet[13:end]).decode()
        (kind,) = struct.unpack_from("!H", packet, end + 1)
        address, record = self.records.get(name), b""
        self.questions[name] += 1
        if address and kind == ADDRESS_RECORD:
            record = struct.pack("!HHHIH", 0xC00C, kind, 1, 1, 4) + socket.inet_aton(address)
        if address or self.failure is not None:
            flags = 0x8180 | (0 if address else self.failure)
            header = packet[:2] + struct.pack("!5H", flags, 1, bool(record), 0, 0)
            channel.sendto(header + packet[12 : end + 5] + record, sender)

    def _answer_request(self, plain, _, server):
        plain.settimeout(5)
        with suppress(OSError), self.tls.wrap_socket(plain, server_side=True) as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + server.server_address[0].encode())

    def node(self, number):
        """Start a node, and return its address."""
        address = f"{self.prefix}{number}"
        for port in (self.redis_port, self.admin_port):
            self._serve(socketserver.ThreadingTCPServer((address, port), self._answer_request))
        return address

    def start_haproxy(self, hosts="", changes=()):
        nodes = [(f"{name}:{self.redis_port}", f"{name}:{self.admin_port}") for name in NAMES]
        process = haproxy(self.directory, self.port, nodes, str(self.certificate))
        file = self.directory / "haproxy.cfg"
        for old, new in changes:
            assert old in file.read_text()
            file.write_text(file.read_text().replace(old, new))
        (self.directory / "hosts").write_text(hosts)
        (self.directory / "resolv.conf").write_text(f"nameserver {self.prefix}53\n")
        script = 'for file in hosts resolv.conf; do mount --bind "$0/$file" /etc/$file; done; exec "$@"'
        process.command[:0] = ["unshare", "--mount", "sh", "-ec", script, str(self.directory)]
        self.stack.callback(process.kill)
        process.start()
        return process

    def route(self):
        """The address of the node that a new connection reaches."""
        with socket.create_connection(("127.0.0.1", self.port), 5) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(4096).rpartition(b"\n")[2].decode()

    def wait_for_route(self, address):
        until(f"a route to {address}", lambda: self.route() == address, retry_on=OSError, pause_s=0.1)

    def wait_for_questions(self, count):
        wanted = self.questions[NAMES[0]] + count
        until("more questions", lambda: self.questions[NAMES[0]] >= wanted)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_haproxy_loads_without_a_name_and_follows_it_when_it_appears_and_moves(site):
    site.records[NAMES[1]] = site.node(2)
    site.start_haproxy()
    site.wait_for_route(site.records[NAMES[1]])
    for number in (1, 11):
        site.records[NAMES[0]] = site.node(number)
        site.wait_for_route(site.records[NAMES[0]])


def test_haproxy_sends_nothing_to_a_revoked_node(site):
    site.records[NAMES[0]] = site.node(1)
    site.pki.revoke("node 1")
    site.start_haproxy()
    until("a refusal", lambda: "Layer6 invalid response" in (site.directory / "haproxy.log").read_text())
    with suppress(OSError):
        assert not site.route()


def test_haproxy_keeps_the_latest_address_while_dns_fails(site):
    site.records[NAMES[0]] = site.node(1)
    # These stand for HAProxy's own periods, which the file's later lines must override.
    short = [f"hold {status} 1ms" for status in ("nx", "other", "refused", "timeout")]
    lines = ["resolvers dns", "timeout resolve 50ms", "timeout retry 50ms", *short]
    site.start_haproxy(changes=[("\nresolvers dns", "\n" + "\n".join(lines))])
    site.wait_for_route(site.records[NAMES[0]])
    moved = site.records[NAMES[0]] = site.node(11)
    site.wait_for_route(moved)
    site.records.clear()
    for site.failure in (NO_SUCH_NAME, SERVER_FAILURE, REFUSED, None):
        site.wait_for_questions(20)
        assert site.route() == moved
    site.records[NAMES[0]] = site.node(21)
    site.wait_for_route(site.records[NAMES[0]])


def test_haproxy_uses_a_name_from_the_hosts_file_after_it_has_given_up_on_dns(site):
    address = site.node(1)
    process = site.start_haproxy(f"{address} {NAMES[0]}\n", changes=[("hold nx 24d", "hold nx 1s")])
    site.wait_for_route(address)
    until("the end of the hold", lambda: "comity/node1 is going DOWN for maint" in process.log.read_text())
    assert site.route() == address
