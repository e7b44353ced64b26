"""No replica returns data whose TTL has ended, although its log has not expired it yet."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.node.dispatch.expiring_reads import HORIZON_MS
from comity.node.groups.log.proposer import Proposer
from comity.node.groups.log.replica import LogReplica
from comity.node.txn.execute import on_view
from comity.replica import NEVER

TTL_MS = 50
READS = {
    "GET key": None,
    "MGET key kept": [None, b"v"],
    "HKEYS hash": [b"kept"],
    "KEYS key*": [],
    "SCAN 0 MATCH key* COUNT 100": [b"0", []],
}


@pytest.fixture
def idle_leader(monkeypatch):
    """Leaders propose no entry of their own for expiry."""
    monkeypatch.setattr(Proposer, "expiry_due", lambda _: False)
    monkeypatch.setattr(LogReplica, "expiry_deadline_ns", lambda _: NEVER)


def roles(cluster):
    leader = cluster.elect()
    return leader, leader % 3 + 1


def fill(cluster, node, ttl_ms=TTL_MS):
    writes = f"SET key v PX {ttl_ms}", f"HSETEX hash PX {ttl_ms} FIELDS 1 due v", "HSET hash kept v"
    Client(cluster, node).pipeline(*writes, "SET kept v")


def reader(cluster, node, level):
    client = Client(cluster, node)
    assert client(f"COMITY.CONSISTENCY {level}") == OK
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize("level", ["linearizable", "session", "eventual"])
def test_follower_returns_nothing_that_is_due(idle_leader, level):
    cluster = started()
    leader, follower = roles(cluster)
    for read, expected in READS.items():
        fill(cluster, leader)
        cluster.run(TTL_MS)
        assert reader(cluster, follower, level)(read) == expected, read


@pytest.mark.slow
def test_read_of_another_key_needs_no_entry(idle_leader):
    cluster = started()
    leader, follower = roles(cluster)
    fill(cluster, leader)
    cluster.run(TTL_MS)
    applied = cluster.hosts[leader].default.machine.applied
    assert [Client(cluster, node)("GET kept") for node in (leader, follower)] == [b"v", b"v"]
    assert cluster.hosts[leader].default.machine.applied == applied


@pytest.mark.slow
def test_long_transaction_on_a_view_returns_nothing_that_is_due(idle_leader):
    cluster = started()
    leader, follower = roles(cluster)
    fill(cluster, leader)
    cluster.run(TTL_MS)
    replies = Client(cluster, follower).pipeline("MULTI", *["GET key"] * on_view.MIN_COMMANDS, "EXEC")
    assert set(replies[-1]) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_replica_without_a_quorum_hides_an_expired_key_or_rejects_the_read(is_leader):
    cluster = started()
    leader, follower = roles(cluster)
    node = leader if is_leader else follower
    fill(cluster, leader, 500)
    cluster.run(200)
    for other in {1, 2, 3} - {node}:
        cluster.kill(other)
    cluster.run(5000)
    eventual, session = reader(cluster, node, "eventual"), reader(cluster, node, "session")
    assert {read: eventual(read) for read in READS} == READS
    assert session("GET kept") == b"v"
    assert "CLUSTERDOWN" in str(session("GET key", within_ms=6000))
    assert session("GET kept") == b"v"


@pytest.mark.slow
def test_node_that_cannot_write_its_log_hides_an_expired_key():
    cluster = started(1)
    fill(cluster, 1)
    cluster.disk_full.add(1)
    cluster.run(2 * TTL_MS)
    assert cluster.hosts[1].default.reads.disk.wal_blocked_reason
    assert {read: Client(cluster)(read) for read in READS} == READS


@pytest.mark.slow
@pytest.mark.parametrize(("read", "key"), [("GET key", b"key"), ("HLEN hash", b"hash")])
def test_cache_of_weak_reads_is_invalidated_with_the_last_reply_before_expiry(read, key):
    cluster = started()
    leader, follower = roles(cluster)
    fill(cluster, leader, HORIZON_MS + 500)
    cluster.run(50)
    client = reader(cluster, follower, "session")
    client.pipeline("HELLO 3", "CLIENT TRACKING ON")
    assert len(client.pipeline(read, "GET kept")) == 2
    cluster.run(500)
    assert client.pipeline("GET kept") == [b"v", [b"invalidate", [key]]]


@pytest.mark.slow
@pytest.mark.parametrize("level", ["linearizable", "session", "eventual"])
def test_search_at_a_follower_finds_nothing_that_is_due(level, request):
    cluster = started()
    leader, follower = roles(cluster)
    writer = Client(cluster, leader)
    assert writer("FT.CREATE docs PREFIX 1 doc SCHEMA tag TAG") == OK
    cluster.run(200)
    request.getfixturevalue("idle_leader")
    writer.pipeline(*[f"HSET doc{number} tag a" for number in range(3)])
    writer.pipeline(f"PEXPIRE doc0 {TTL_MS}", f"HPEXPIRE doc1 {TTL_MS} FIELDS 1 tag")
    cluster.run(TTL_MS)
    assert reader(cluster, follower, level)("FT.SEARCH docs @tag:{a} NOCONTENT") == [1, b"doc2"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_no_replica_or_proxy_of_a_mode_returns_a_key_that_is_due(mode, level):
    cluster = started(4)
    assert Client(cluster)(f"KEYSPACE CREATE c REPLICATION {mode} REPLICAS 3") == OK
    run_until_settled(cluster)
    for node in cluster.hosts:
        client = reader(cluster, node, level)
        # The leader's entry for the first key delays that for the second.
        client.pipeline(f"SET c:first v PX {TTL_MS - 4}", f"SET c:key v PX {TTL_MS}")
        cluster.run(TTL_MS - 2)
        assert client("GET c:key") is None, node


@pytest.mark.slow_after_first
@pytest.mark.parametrize("level", ["session", "eventual"])
def test_weak_read_while_a_key_is_due_does_not_swallow_a_read_behind_a_later_write(idle_leader, level):
    cluster = started()
    leader, follower = roles(cluster)
    fill(cluster, leader)
    client = reader(cluster, follower, level)
    cluster.run(TTL_MS)
    assert client("GET kept") == b"v"
    cluster.cut = {(follower, leader)}
    client.send("INCR count")
    client.send("GET kept")
    cluster.cut = set()
    assert client.receive(2) == [1, b"v"]
