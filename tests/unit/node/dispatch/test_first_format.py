"""A starting node holds its clients' commands until it has the cluster's format and catalogue."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.formats.versions import FLOOR
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.runtime.config import NodeLimits
from comity.units import MILLISECOND_NS

QUEUED = b"QUEUED"
PIPELINES = {
    ("LPUSH q x", "SET k v"): [1, OK],
    ("GET absent", "XGROUP CREATE s g 0 MKSTREAM"): [None, OK],
    ("SELECT 1", "SET k v"): [OK, OK],
    ("MULTI", "HSET h f v", "EXEC"): [OK, QUEUED, [1]],
    ("CONFIG SET notify-keyspace-events KEA",): [OK],
    ("SUBSCRIBE news",): [[b"subscribe", b"news", 1]],
}


@pytest.mark.parametrize("nodes", [1, 3])
def test_commands_sent_before_the_first_election_succeed(nodes):
    cluster = Cluster(nodes)
    clients = [Client(cluster) for _ in PIPELINES]
    assert cluster.hosts[1].context.format == FLOOR
    for client, commands in zip(clients, PIPELINES, strict=True):
        client.send(*commands)
    for client, expected in zip(clients, PIPELINES.values(), strict=True):
        assert client.receive(len(expected)) == expected


@pytest.mark.parametrize(
    "command",
    ["EVAL return(1) 0", "SCRIPT LOAD return(1)", "SUBSCRIBE news", "FT._LIST", "COMITY.WRITES STATUS"],
)
def test_node_command_that_needs_the_cluster_is_held(command):
    cluster = Cluster(3)
    cluster.cut = {(one, other) for one in cluster.hosts for other in cluster.hosts}
    client = Client(cluster)
    client.send(command)
    cluster.run(100)
    assert cluster.received(1, client.connection) == b""
    cluster.cut = set()
    cluster.elect()
    assert not isinstance(client.receive()[0], str)


def test_node_without_a_majority_answers_probes_and_rejects_held_commands_at_the_deadline():
    cluster = Cluster(3, bounds=NodeLimits(request_deadline_ns=200 * MILLISECOND_NS))
    cluster.cut = {(one, other) for one in cluster.hosts for other in cluster.hosts}
    client = Client(cluster)
    assert client("PING", within_ms=10) == b"PONG"
    assert "unknown command" in client("NONSENSE", within_ms=10)
    replies = client.pipeline("SET k v", "LPUSH q x", "INCR n", within_ms=250)
    assert [reply.split()[0] for reply in replies] == ["LOADING"] * 3
    assert client("MULTI") == OK
    assert client("LPUSH q x").startswith("LOADING")
    cluster.cut = set()
    cluster.elect()
    assert client("EXEC").startswith("EXECABORT")
    assert client("DBSIZE") == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["GET t:k", "MGET t:k other:k", "INCR other:k", "DBSIZE"])
def test_restarted_node_that_has_served_one_key_serves_all(command, monkeypatch):
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE t") == OK
    cluster.kill(3)
    cluster.elect()
    with monkeypatch.context() as patch:  # The answer to the node's first read of the catalogue is lost.
        patch.setattr(CatalogueReconciler, "_on_read_index", lambda *_: None)
        cluster.start(3)
        client = Client(cluster, 3)
        assert client("GET k") is None
    assert not cluster.hosts[3].router.ready
    assert not isinstance(client(command), str)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["INCR jobs:done", "EVAL return(redis.call('INCR',KEYS[1])) 1 jobs:done"])
@pytest.mark.parametrize("finds_leader", [True, False])
def test_command_resent_to_a_restarted_node_waits_briefly_for_a_leader(command, finds_leader):
    """BullMQ does not repeat a completion that gets LOADING, so the job would run again."""
    cluster = started()
    cluster.kill(3)
    cluster.elect()
    cluster.cut = {(1, 3), (2, 3)}
    cluster.start(3)
    cluster.run(10)
    client = Client(cluster, 3)
    client.send(command)
    cluster.run(300)
    if finds_leader:
        cluster.cut = set()
    (reply,) = client.receive(within_ms=3000)
    assert reply == 1 if finds_leader else reply.startswith("LOADING")
