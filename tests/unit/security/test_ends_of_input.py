"""Generated pipelines run and are answered alike with and without TLS, however the client ends its input."""

import asyncio
import contextlib
import random
import socket
import ssl
import struct

import pytest
import uvloop
from tests.support.memory_cluster import encode
from tests.support.waiting import until
from tests.unit.security.tls_node import running_tls_node

from comity.system.calls import unacknowledged_bytes

pytestmark = pytest.mark.slow

VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]
READING_ENDINGS = ["fin", "alert", "alert and fin", "half a record"]
LEAVING_ENDINGS = ["close", "alert and close", "reset"]


@pytest.fixture(scope="module", params=[asyncio, uvloop], ids=["asyncio", "uvloop"])
def node(request, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "new_event_loop", request.param.new_event_loop)
        with running_tls_node(tmp_path_factory.mktemp("node"), tls="optional") as running:
            yield running


class Sender:
    """A client that decides where its records and its segments end. It uses TLS if it has a version."""

    def __init__(self, node, version=None, port=None):
        self.tls, port = None, port or node.node.driver.clients.sockets[0].getsockname()[1]
        self.socket = socket.create_connection(("127.0.0.1", port), 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.login = encode(("AUTH", "admin", node.password))
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        if version is not None:
            context = ssl.create_default_context(cafile=node.path / "secrets/ca.crt")
            context.maximum_version = version
            self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="127.0.0.1")
            self._shake_hands()

    def _shake_hands(self):
        while True:
            try:
                return self.tls.do_handshake()
            except ssl.SSLWantReadError:
                self.socket.sendall(self.outgoing.read())
                self.incoming.write(self.socket.recv(1 << 16))

    def send(self, pipeline, ending, rng):
        data = self.login + pipeline
        if self.tls is not None:
            for piece in split(data, rng):
                self.tls.write(piece)
            if "alert" in ending:
                with contextlib.suppress(ssl.SSLWantReadError):
                    self.tls.unwrap()
            data = self.outgoing.read()
            if ending == "half a record":
                self.tls.write(b"PING\r\n")
                data += self.outgoing.read()[: rng.randrange(1, 20)]
        for piece in split(data, rng):
            self.socket.sendall(piece)
        if ending in LEAVING_ENDINGS:
            until("the node's host has the pipeline", lambda: not unacknowledged_bytes(self.socket))
            self.socket.setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", ending == "reset", 0)
            )
            self.socket.close()
        elif ending != "alert" or self.tls is None:
            self.socket.shutdown(socket.SHUT_WR)

    def replies(self):
        """Read to the end, which must be TLS's closing alert if there is TLS."""
        with self.socket, self.socket.makefile("rb") as file:
            data = file.read()
        if self.tls is None:
            return data
        self.incoming.write(data)
        pieces = []
        with contextlib.suppress(ssl.SSLZeroReturnError):
            pieces.extend(iter(lambda: self.tls.read(1 << 16), b""))
        return b"".join(pieces)


def split(data, rng):
    cuts = sorted(rng.randrange(len(data)) for _ in range(rng.choice([0, 3, 40])))
    return [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True) if start < end]


def generate(rng):
    """Return a pipeline, its replies, and the value that it leaves in the key `log`."""
    commands, replies, log = [("SET", "log", "")], [b"+OK\r\n"], b""
    for number in range(rng.choice([1, 30, 3000])):
        if rng.random() < 0.01:
            value = rng.randbytes(rng.choice([10, 20_000]))
            commands.append(("ECHO", value))
            replies.append(b"$%d\r\n%b\r\n" % (len(value), value))
        else:
            log += b"%d," % number
            commands.append(("APPEND", "log", b"%d," % number))
            replies.append(b":%d\r\n" % len(log))
    incomplete = encode(("APPEND", "log", "never"))[: rng.choice([0, rng.randrange(30)])]
    return b"".join(map(encode, commands)) + incomplete, b"".join(replies), log


def ask(node, *commands):
    sender = Sender(node)
    sender.send(b"".join(map(encode, commands)), "fin", random.Random(0))
    return sender.replies().removeprefix(b"+OK\r\n")


def wait_for_no_clients(node):
    clients = node.node.driver.clients.clients
    until("the node has no client", lambda: not any(hasattr(each, "role") for each in list(clients.values())))


@pytest.mark.soak_combinations
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("ending", READING_ENDINGS + LEAVING_ENDINGS)
def test_every_complete_command_runs_with_tls_as_without(node, ending, seed):
    rng = random.Random(f"{ending} {seed}")
    pipeline, replies, log = generate(rng)
    for version in [None, *VERSIONS]:
        ask(node, ("DEL", "log"))
        sender = Sender(node, version)
        sender.send(pipeline, ending, rng)
        if ending in READING_ENDINGS:
            is_answered = sender.replies() == b"+OK\r\n" + replies
            assert is_answered, version
        has_run = lambda: ask(node, ("GET", "log")) == b"$%d\r\n%b\r\n" % (len(log), log)  # noqa: E731
        until(f"the pipeline has run with {version}", has_run, 5)
        wait_for_no_clients(node)
        assert has_run()


@pytest.mark.soak_combinations
@pytest.mark.parametrize("version", [None, *VERSIONS])
@pytest.mark.parametrize("ending", ["alert", "close", "reset"])
def test_client_that_has_left_takes_no_job_and_runs_nothing_behind_its_wait(node, version, ending):
    ask(node, ("DEL", "jobs", "early", "late"))
    sender = Sender(node, version)
    commands = [("SET", "early", 1), ("BLPOP", "jobs", 0), ("SET", "late", 1)]
    sender.send(b"".join(map(encode, commands)), ending, random.Random(0))
    until("the first command has run", lambda: ask(node, ("EXISTS", "early")) == b":1\r\n")
    wait_for_no_clients(node)
    sender.socket.close()
    assert ask(node, ("RPUSH", "jobs", 1), ("LLEN", "jobs"), ("EXISTS", "late")) == b":1\r\n:1\r\n:0\r\n"


def test_reset_client_is_dropped_once_its_unread_replies_exceed_the_output_limit(node):
    ask(node, ("DEL", "count"), ("SETRANGE", "wide", 1 << 20, "x"))
    sender = Sender(node)
    sender.send((encode(("INCR", "count")) + encode(("GET", "wide"))) * 1000, "reset", random.Random(0))
    until("the first command has run", lambda: ask(node, ("EXISTS", "count")) == b":1\r\n")
    wait_for_no_clients(node)
    assert 60 < int(ask(node, ("INCRBY", "count", 0))[1:]) < 1000


@pytest.mark.parametrize("version", [None, *VERSIONS])
@pytest.mark.parametrize("ending", READING_ENDINGS)
def test_admin_port_answers_a_client_that_has_ended_its_input(node, version, ending):
    sender = Sender(node, version, node.node.admin_port)
    sender.login = b""
    sender.send(b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", ending, random.Random(0))
    assert sender.replies().startswith(b"HTTP/1.1 200")
