"""Revisioned maps with the features of a cluster: blocking, modes, scripts, permissions and notifications."""

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.store.types.revisioned.versions import STEP_NAMES

SCRIPT = "return redis.call('REV.PUT',KEYS[1],'a','v')"


@pytest.fixture(scope="module")
def client():
    client = Client(settled_cluster(Cluster(3)), node=2)
    for options in (
        "far REPLICAS 1 NODES 1",
        *[f"{each} REPLICATION {each}" for each in ("paxos", "gossip")],
    ):
        assert client(f"KEYSPACE CREATE {options}") == OK
    client.cluster.run(500)
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("prefix", ["", "far:"])
def test_blocked_reader_is_woken_on_any_node_with_or_without_a_replica(client, prefix, node):
    key, reader = f"{prefix}woken{node}", Client(client.cluster, node)
    assert client(f"REV.OPEN {key} c 0 NEW") == [1, 0, 0]
    assert reader(f"REV.EVENTS {key} 2 BLOCK 30") is None
    assert reader(f"REV.EVENTS {key} 2 NAME BLOCK PREV") == [1, 1, b"", []]
    reader.send(f"REV.EVENTS {key} 2 NAME $ BLOCK 0")
    assert client(f"REV.GRANT {key} 5 ID 1") == [1, 1, 5]
    assert reader.receive(within_ms=100) == []
    assert client(f"REV.PUT {key} $ v") == [2]
    assert reader.receive(within_ms=20) == [[2, 2, b"", [[b"$", b"v", 2, 2, 1, 0]]]]
    reader.send(f"REV.EVENTS {key} 3 BLOCK 0")
    assert reader.receive(within_ms=20) == []
    client(f"REV.JUMP {key}")
    assert "REVCOMPACTED" in reader.receive(within_ms=20)[0]


def test_blocked_reader_waits_for_the_sweep_and_notices_a_new_map():
    writer = Client(started(1))
    reader, last = Client(writer.cluster), STEP_NAMES + 3
    writer.pipeline("REV.OPEN m c 0 NEW", *[f"REV.PUT m n{at} v" for at in range(STEP_NAMES + 1)])
    reader.send(f"REV.EVENTS m {last} BLOCK 0")
    writer.pipeline("REV.DELETE m n PREFIX", "REV.TICK m")
    assert reader.receive(within_ms=20) == []
    assert [writer("REV.TICK m") for _ in range(4)] == [[last, 0, 0, 1]] * 3 + [[last, 0, 0, 0]]
    assert len(reader.receive(within_ms=20)[0][3]) == STEP_NAMES + 1
    reader.send(f"REV.EVENTS m {last + 1} BLOCK 0")
    writer.pipeline("DEL m", "REV.PUT m a v")
    assert "REVCOMPACTED" in reader.receive(within_ms=20)[0]


@pytest.mark.parametrize("mode", ["paxos", "gossip"])
def test_map_is_rejected_in_a_leaderless_mode(client, mode):
    for text in ("REV.PUT {}:k a v", "REV.RANGE {}:k a", "REV.EVENTS {}:k 1 BLOCK 0"):
        assert "needs a log" in client(text.format(mode))


def test_map_cannot_reach_an_external_backend():
    cluster = BackendCluster(1)
    cluster.elect()
    cluster.migrate(f"CREATE far {ENGINE}")
    client = Client(cluster)
    for commands in (
        ["REV.PUT far:m a v"],
        ["CLIENT ONCE me 1 REV.PUT far:m a v"],
        ["MULTI", "REV.PUT far:m a v", "EXEC"],
        [["EVAL", SCRIPT, 1, "far:m"]],
    ):
        assert "needs a" in str(client.pipeline(*commands)), commands
        assert client("EXISTS far:m") == 0


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", ENGINE.removeprefix("REPLICATION "), "chain"])
def test_keyspace_with_a_map_migrates_only_to_a_mode_with_a_log(mode):
    cluster = BackendCluster(1)
    cluster.elect()
    cluster.migrate("CREATE moving REPLICAS 1")
    client = Client(cluster)
    client.pipeline("REV.OPEN moving:m c 0 NEW", *[f"REV.PUT moving:m a {at}" for at in range(300)])
    reply = client(f"KEYSPACE ALTER moving REPLICATION {mode}")
    cluster.run(5000)
    found = {row[0]: row[1] for row in client("KEYSPACE LIST")}[b"moving"]
    assert found == (b"chain" if mode == "chain" else b"raft"), reply
    assert client("REV.RANGE moving:m a REV 9") == [301, 1, 0, b"", [[b"a", b"7", 2, 9, 8, 0]]]


def test_script_commits_the_revision_that_it_saw(client):
    for key in ("scripted", "far:scripted"):
        (revision,) = client(["EVAL", SCRIPT, 1, key])
        assert client(f"REV.RANGE {key} a") == [revision, 1, 0, b"", [[b"a", b"v", revision, revision, 1, 0]]]


def test_acl_category_and_notifications():
    client = Client(started(1))
    assert client("ACL SETUSER maps on nopass ~m +@revmap -@write") == OK
    user, subscriber = Client(client.cluster), Client(client.cluster)
    assert user("AUTH maps x") == OK
    assert user("REV.INFO m")[0] == 0
    assert ["NOPERM" in user(text) for text in ("REV.PUT m a v", "REV.INFO other", "GET m")] == [True] * 3
    assert client("CONFIG SET notify-keyspace-events KA") == OK
    subscriber("SUBSCRIBE __keyspace@0__:m")
    for text in (
        "PUT m a v",
        "GRANT m 5 ID 1",
        "TICK m AFTER 0 300",
        "RENEW m 1",
        "DELETE m b",
        "DELETE m a",
    ):
        client(f"REV.{text}")
    assert [each[2] for each in subscriber.receive(9, within_ms=20)] == [
        b"rev.put",
        b"rev.grant",
        b"rev.delete",
    ]
