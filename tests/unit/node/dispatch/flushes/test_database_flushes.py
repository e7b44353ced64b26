"""FLUSHDB and FLUSHALL in leaderless databases, and FLUSHALL in a transaction on a lagging node."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.dispatch.flushes import flush as flushes


@pytest.mark.slow
@pytest.mark.ci_cases("gossip", "paxos")
@pytest.mark.parametrize(
    "definition", ["gossip", "quorum PARTITION hash SHARDS 2", "quorum REPLICAS 1", "paxos"]
)
def test_flushes_delete_all_keys_of_a_leaderless_database(definition, monkeypatch):
    monkeypatch.setattr(flushes, "BATCH_KEYS", 4)
    cluster = started()
    zero = Client(cluster)
    assert zero.pipeline(f"KEYSPACE CREATE :db1 REPLICATION {definition}", "SET job 1") == [OK, OK]
    assert zero("ACL SETUSER flusher on nopass ~* +flushall +flushdb +select") == OK
    for node, command in ((2, "FLUSHDB"), (3, "FLUSHDB ASYNC"), (1, "FLUSHALL")):
        assert zero("DBSIZE") == 1
        cache = Client(cluster, node, 1)
        assert cache.pipeline(*[f"SET k{number} v" for number in range(10)]) == [OK] * 10
        cluster.run(200)
        assert cache.pipeline("FLUSHDB NEVER", "DBSIZE") == ["ERR syntax error", 10]
        replies = cache.pipeline("AUTH flusher x", command, "AUTH default x", "SET later v", "KEYS *")
        assert replies == [OK, OK, OK, OK, [b"later"]]
        assert cache("DEL later") == 1
    assert zero("DBSIZE") == 0


def test_flushdb_of_a_leaderless_database_without_a_quorum_reports_an_error():
    cluster = started()
    cache = Client(cluster, 1, 1)
    assert cache.pipeline("KEYSPACE CREATE :db1 REPLICATION quorum", "SET k v") == [OK, OK]
    cluster.kill(2)
    cluster.kill(3)
    assert cache("FLUSHDB", within_ms=8000).startswith(("CLUSTERDOWN", "TRYAGAIN"))


def test_flushall_in_a_transaction_covers_a_database_that_the_node_has_not_heard_of():
    cluster = started()
    leader = cluster.elect()
    behind = leader % 3 + 1
    writer, late = Client(cluster, leader, 1), Client(cluster, behind)
    assert late.pipeline("MULTI", "FLUSHALL") == [OK, b"QUEUED"]
    cluster.cut |= {(node, behind) for node in cluster.hosts}
    assert writer("SET k new") == OK
    late.send("EXEC", "PING")
    cluster.run(50)
    cluster.cut.clear()
    assert late.receive(2) == [[OK], b"PONG"]
    assert writer("EXISTS k") == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("known_database", [0, 2])
def test_flushall_in_a_script_covers_a_database_that_the_node_has_not_heard_of(
    known_database, in_transaction
):
    cluster = started()
    leader = cluster.elect()
    behind = leader % 3 + 1
    assert Client(cluster, behind, known_database)("SET old v") == OK
    writer, late = Client(cluster, leader, 1), Client(cluster, behind)
    cluster.cut |= {(node, behind) for node in cluster.hosts}
    assert writer("SET k new") == OK
    script = "EVAL return(redis.call('flushall')) 0"
    commands = ["MULTI", script, "EXEC"] if in_transaction else [script]
    late.send(*commands, "SET later v")
    cluster.run(50)
    cluster.cut.clear()
    assert late.receive(len(commands) + 1)[-2:] == [[OK] if in_transaction else OK, OK]
    assert writer("EXISTS k") == 0
    assert late("KEYS *") == [b"later"]
