"""Requests that a web page can make a browser send to a node on the same machine, and floods of the admin
port.
"""

import json
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from tests.attacks.latency_monitor import assert_unharmed
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster

MAX_MEMORY_MB = 400
MEMBERSHIP_REQUEST = json.dumps({"action": "add", "node": 9, "peer": "127.0.0.1:1"}).encode()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with running_cluster(tmp_path_factory.mktemp("web"), 1, engine="memory") as nodes:
        yield nodes


def answer(port: int, data: bytes) -> bytes:
    """Send `data` and return everything received until the connection closes."""
    with socket.create_connection(("127.0.0.1", port), 10) as link:
        link.sendall(data)
        output = b""
        with suppress(ConnectionResetError):
            while part := link.recv(1 << 16):
                output += part
        return output


def post(node: NodeProcess, body: bytes, *headers: str, host: str = "127.0.0.1") -> bytes:
    """Return a POST request as a browser would send it."""
    lines = ["POST /members HTTP/1.1", f"Host: {host}", f"Content-Length: {len(body)}", *headers]
    return "\r\n".join([*lines, "", ""]).encode() + body


def test_http_body_on_redis_port_is_not_executed(nodes: Nodes) -> None:
    node = nodes.all[0]
    for body in (b"SET stolen 1\r\n", b"*3\r\n$3\r\nSET\r\n$6\r\nstolen\r\n$1\r\n1\r\n"):
        output = answer(node.port, post(node, body, "Content-Type: text/plain"))
        assert output == b"-ERR Protocol error: the request is HTTP, and this is a Redis port\r\n"
    assert node.call("GET", "stolen") is None
    assert "the request is HTTP" in node.output()


def test_cross_site_request_cannot_change_membership(nodes: Nodes) -> None:
    node = nodes.all[0]
    for headers in (
        ("Content-Type: text/plain",),
        ("Content-Type: text/plain", "Origin: http://evil.example"),
        ("Content-Type: application/json", "Origin: http://evil.example"),
    ):
        assert answer(node.admin, post(node, MEMBERSHIP_REQUEST, *headers)).startswith(b"HTTP/1.1 4")
    rebound = post(
        node, MEMBERSHIP_REQUEST, "Content-Type: application/json", host=f"evil.example:{node.admin}"
    )
    assert answer(node.admin, rebound).startswith(b"HTTP/1.1 421 ")
    status = node.status()
    assert status is not None
    assert status["groups"]["default"]["members"]["learners"] == []


def test_huge_admin_request_body_is_not_buffered(nodes: Nodes) -> None:
    node = nodes.all[0]
    with (
        assert_unharmed(nodes, MAX_MEMORY_MB),
        socket.create_connection(("127.0.0.1", node.admin), 30) as link,
    ):
        link.sendall(
            b"POST /members HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        piece = b"100000\r\n" + bytes(1 << 20) + b"\r\n"
        with suppress(ConnectionError):
            for _ in range(600):
                link.sendall(piece)
    assert node.status() is not None


def test_slow_requests_do_not_block_admin_port(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.all[0]
    slow = [socket.create_connection(("127.0.0.1", node.admin)) for _ in range(300)]
    for each in slow[-100:]:
        with suppress(ConnectionError):
            each.sendall(b"GET /status HTTP/1.1\r\nHo")
    assert node.status() is not None
    for each in slow:
        each.close()
