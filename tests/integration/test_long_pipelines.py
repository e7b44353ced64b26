"""A client may send a whole pipeline before it reads any reply."""

import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from tests.shared_clusters import STABLE_LEADER_OPTIONS
from tests.support.memory_cluster import encode
from tests.support.real_nodes import NodeProcess, Nodes, RespConnection, running_cluster, running_node
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]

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


@pytest.mark.parametrize(
    ("ending", "last_reply"),
    [(encode(("QUIT",)), b"OK"), (b"*1\r\n!\r\n", "ERR Protocol error: expected '$', got '!'")],
    ids=["quit", "malformed"],
)
def test_pipeline_that_ends_its_connection_gets_the_replies_up_to_there(
    node: NodeProcess, ending: bytes, last_reply: bytes | str
) -> None:
    assert node.call("SETRANGE", "wide", str((20 << 20) - 1), "x") == 20 << 20
    client = node.connect()
    client.socket.sendall(encode(("GET", "wide")) + ending + PIPELINE)
    assert [len(client.reply()), client.reply(), client.reply()] == [20 << 20, last_reply, b""]
    assert node.call("PING") == b"PONG"
    client.close()


def test_slow_reader_over_the_output_limit_stays_connected(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        node.environment = {
            "COMITY_BOUNDS_CONNECTION_OUTPUT_BYTES": "4mb",
            "COMITY_BOUNDS_OUTPUT_PATIENCE_NS": "3s",
        }
        client = node.start().ready().connect()
        assert client("SETRANGE", "wide", str((20 << 20) - 1), "x") == 20 << 20
        client.send("GET", "wide")
        for _ in range(50):  # Far less than the kernel's send buffer holds.
            client.reader.feed(client.socket.recv(25_000))
            time.sleep(0.1)
        assert len(client.reply()) == 20 << 20
        client.close()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    # On a busy machine, a transaction of 30 MB across shards can outlast the default deadline.
    patient = {"COMITY_BOUNDS_REQUEST_DEADLINE_NS": "30s"}
    with running_cluster(tmp_path_factory.mktemp("nodes"), 3, environment=patient) as nodes:
        for words in ("one REPLICAS 1", "many SHARDS 4 REPLICAS 2"):
            assert nodes.change("KEYSPACE", "CREATE", *words.split(), *STABLE_LEADER_OPTIONS) == b"OK"
        yield nodes


@pytest.mark.parametrize("keyspace", ["one", "many"])
def test_long_pipeline_passes_through_proxies_and_shards(nodes: Nodes, keyspace: str) -> None:
    keys = [f"{keyspace}:{number % 8}" for number in range(PAIRS)]
    for node in nodes.all[:2]:  # At least one of them is a proxy.
        with redis.Redis(port=node.port, host="127.0.0.1", socket_timeout=60) as client:
            for transaction in (False, True):
                pipeline = client.pipeline(transaction=transaction)
                for key, value in zip(keys, VALUES, strict=True):
                    pipeline.set(key, value).get(key)
                is_complete = pipeline.execute() == [reply for value in VALUES for reply in (True, value)]
                assert is_complete, f"{transaction=}"
            pipeline = client.pipeline(transaction=False)
            for key in keys[-8:] * 125:
                pipeline.get(key)
            is_complete = pipeline.execute() == VALUES[-8:] * 125
            assert is_complete


def test_a_million_commands_are_sent_before_any_reply_is_read(node: NodeProcess) -> None:
    client, value = node.connect(), b"v" * 50
    client.socket.settimeout(120)
    client.socket.sendall((encode(("SET", "small", value)) + encode(("GET", "small"))) * 500_000)
    expected = b"+OK\r\n$50\r\n%b\r\n" % value * 500_000
    is_complete = client.socket.makefile("rb").read(len(expected)) == expected
    assert is_complete
    client.close()


def test_readers_that_together_exceed_the_output_limit_get_all_replies(node: NodeProcess) -> None:
    assert node.call("SETRANGE", "large", str((50 << 20) - 1), "x") == 50 << 20
    clients = [node.connect() for _ in range(10)]

    def read(client: RespConnection) -> int:
        client.socket.settimeout(120)
        client.send("GET", "large")
        time.sleep(2)  # The replies pile up.
        return len(client.reply())

    with ThreadPoolExecutor(len(clients)) as threads:
        assert list(threads.map(read, clients)) == [50 << 20] * len(clients)
    for client in clients:
        client.close()
