"""A client may send a whole pipeline before it reads any reply."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest
from tests.support.memory_cluster import encode
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAIRS = 300
VALUES = [b"%05d" % number * 20_000 for number in range(PAIRS)]
PIPELINE = b"".join(encode(("SET", "k", value)) + encode(("GET", "k")) for value in VALUES)
REPLIES = [reply for value in VALUES for reply in (b"OK", value)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_cluster(tmp_path_factory.mktemp("node"), 1) as nodes:
        yield nodes.all[0]


def test_half_closed_client_receives_every_reply_of_a_long_pipeline(node: NodeProcess) -> None:
    client = node.connect()
    client.socket.sendall(PIPELINE)
    client.socket.shutdown(socket.SHUT_WR)
    assert all(client.reply() == reply for reply in [*REPLIES, b""])
    client.close()


def test_long_pipeline_is_read_behind_a_blocking_command(node: NodeProcess) -> None:
    client = node.connect()
    client.socket.sendall(encode(("BLPOP", "gate", 0)) + PIPELINE)
    assert node.call("RPUSH", "gate", "open") == 1
    assert all(client.reply() == reply for reply in [[b"gate", b"open"], *REPLIES])
    assert client("PING") == b"PONG"
    client.close()


@pytest.mark.parametrize("is_blocked", [False, True])
def test_half_closed_client_does_not_block(node: NodeProcess, is_blocked: bool) -> None:
    client, key = node.connect(), f"jobs:{is_blocked}"
    client.socket.sendall(encode(("SET", "a", 1)) + encode(("BLPOP", key, 0)) + encode(("SET", "late", 1)))
    if is_blocked:
        until("the client blocks", lambda: b"blocked_clients:1" in node.call("INFO", "clients"))
    client.socket.shutdown(socket.SHUT_WR)
    assert [client.reply(), client.reply()] == [b"OK", b""]
    assert [node.call("RPUSH", key, "job"), node.call("LLEN", key), node.call("EXISTS", "late")] == [1, 1, 0]
    client.close()
