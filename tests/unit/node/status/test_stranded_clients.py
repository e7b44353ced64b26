"""A node that stays cut off closes the connections that it cannot serve, once for each outage."""

import pytest
from tests.support.memory_client import OK, Client, TextClient, started

from comity.version import TOOL_LIBRARY

pytestmark = pytest.mark.slow
OWN_GREETING = "CLIENT SETINFO COMITY-OUTAGE error"


def client_after(cluster, text):
    client = TextClient(cluster, 1)
    for command in text.split(";"):
        assert not isinstance(client(command), str)
    return client


def isolate(cluster, for_ms):
    cluster.cut = {(1, 2), (2, 1), (1, 3), (3, 1)}
    cluster.run(for_ms)


def is_closed(client):
    return client.state.closing and not client.state.outstanding


def test_clients_are_closed_once_in_each_outage():
    cluster = started()
    client = client_after(cluster, "PING")
    for _ in range(2):
        isolate(cluster, 0)
        client.send("GET k")
        cluster.run(14_000)
        assert not is_closed(client)
        cluster.run(4000)
        assert is_closed(client)
        client = client_after(cluster, "PING")
        assert client("GET k", 6000).startswith("CLUSTERDOWN")
        cluster.run(15_000)
        cluster.cut = set()
        cluster.run(2000)
        assert client("SET k 1") == OK


@pytest.mark.parametrize(("outage", "wait_ms"), [("error", 18_000), ("wait", 68_000)])
def test_only_clients_that_are_not_served_are_closed(outage, wait_ms):
    cluster = started()
    assert Client(cluster)(f"CONFIG SET comity-outage {outage}") == OK
    assert Client(cluster)("KEYSPACE CREATE g REPLICATION gossip") == OK
    cluster.run(1000)
    weak, tool = "COMITY.CONSISTENCY eventual", f"CLIENT SETINFO LIB-NAME {TOOL_LIBRARY}"
    closed = ["SET k 1", "GET k; PING", "SUBSCRIBE c", f"{weak}; SET k 1", f"{OWN_GREETING}; SUBSCRIBE c"]
    spared = ["SET g:k 1", "GET g:k", f"{weak}; GET k", f"{tool}; SET k 1", f"{OWN_GREETING}; SET k 1"]
    clients = {text: client_after(cluster, text) for text in closed + spared}
    isolate(cluster, 0)
    for text, client in clients.items():
        client.send(*text.split(";"))
    cluster.run(wait_ms)
    assert [text for text, client in clients.items() if is_closed(client)] == closed
    assert clients["SET g:k 1"].replies() == ["OK"]
    clients["SET g:k 1"].send("SET k 2")
    cluster.run(11_000)
    assert is_closed(clients["SET g:k 1"])


def test_idle_client_stays_until_a_command_has_failed():
    cluster = started()
    client = client_after(cluster, "SET k 1")
    isolate(cluster, 25_000)
    assert client("GET k", 6000).startswith("CLUSTERDOWN")
    cluster.run(5000)
    assert is_closed(client)


def test_minute_of_outage_wait_comes_first():
    cluster = started()
    assert Client(cluster)("CONFIG SET comity-outage wait") == OK
    clients = [client_after(cluster, text) for text in ("SUBSCRIBE c", *["PING"] * 4)]
    isolate(cluster, 50_000)
    for client, command in zip(clients[2:], ("GET k", "SET k 1", "BRPOP l 0"), strict=True):
        client.send(command)
    cluster.run(9000)
    assert not any(map(is_closed, clients))
    cluster.run(10_000)
    assert [(is_closed(each), each.replies()) for each in clients] == [(True, [])] * len(clients)
