"""Bloom filters with the features of a cluster: modes, shards, scripts, permissions and upgrades."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

WORKING = ("raft", "chain", "primary-backup", "paxos")
ITEMS = " ".join(f"item-{number}" for number in range(40))


@pytest.fixture(scope="module")
def client():
    client = Client(settled_cluster(Cluster(3)), node=2)
    for mode in (*WORKING, "quorum", "gossip"):
        assert client(f"KEYSPACE CREATE {mode} REPLICATION {mode}") == OK
    client.cluster.run(500)
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize("mode", WORKING)
def test_filter_works_in_a_mode_with_an_order_of_writes(client, mode):
    key = f"{mode}:k"
    assert client.pipeline(f"BF.RESERVE {key} 0.001 30", f"BF.MADD {key} {ITEMS}") == [OK, [1] * 40]
    other = Client(client.cluster, node=3)
    assert other(f"BF.MEXISTS {key} {ITEMS} x") == [1] * 40 + [0]
    assert other.pipeline(f"BF.INFO {key} FILTERS", f"TYPE {key}") == [[2], b"MBbloom--"]
    assert other(f"PEXPIRE {key} 50") == 1
    client.cluster.run(100)
    assert client.pipeline(f"BF.CARD {key}", f"BF.ADD {key} item-1", f"TTL {key}") == [0, 1, -1]


@pytest.mark.parametrize("mode", ["quorum", "gossip"])
def test_filter_is_rejected_in_a_mode_with_concurrent_writes(client, mode):
    for text in ("BF.ADD {}:k a", "BF.RESERVE {}:k 0.1 9", "BF.INSERT {}:k ITEMS a", "BF.LOADCHUNK {}:k 1 a"):
        assert "not supported" in client(text.format(mode))
    assert client(f"EXISTS {mode}:k") == 0


def test_filter_that_would_outgrow_a_register_is_rejected_in_advance(client):
    assert "larger than 8388608 bytes" in client("BF.RESERVE paxos:large 0.01 7000000")
    assert client.pipeline("BF.RESERVE paxos:large 0.01 6000000", "BF.ADD paxos:large a") == [OK, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("capacity", "fits"), [(6_000_000, True), (7_000_000, False)])
def test_migration_applies_the_size_limit_of_the_new_mode(capacity, fits):
    client = Client(started(1))
    assert client("KEYSPACE CREATE moving REPLICAS 1") == OK
    client.cluster.run(500)
    assert client.pipeline(f"BF.RESERVE moving:k 0.01 {capacity}", "BF.ADD moving:k a") == [OK, 1]
    reply = client("KEYSPACE ALTER moving REPLICATION paxos")
    assert reply == OK if fits else "key 'moving:k' cannot be copied" in reply
    client.cluster.run(5000)
    assert {row[0]: row[1] for row in client("KEYSPACE LIST")}[b"moving"] == (b"paxos" if fits else b"raft")
    assert ("'moving:k' is a Bloom filter of more than" in str(client.cluster.notes)) != fits
    assert client("BF.MEXISTS moving:k a b") == [1, 0]


def test_transaction_and_script_use_a_large_filter_across_keyspaces(client):
    many = " ".join(map(str, range(150)))
    assert client("BF.RESERVE raft:large 1e-20 1000000") == OK
    assert client(f"BF.MADD raft:large {many}") == [1] * 150
    replies = client.pipeline("MULTI", "BF.MADD raft:large 7 a", "BF.ADD chain:seen a", "EXEC")
    assert replies[-1] == [[0, 1], 1]
    script = "return{redis.call('BF.MADD',KEYS[1],'8','b'),redis.call('BF.MEXISTS',KEYS[2],'a','b')}"
    assert client(f"EVAL {script} 2 raft:large chain:seen") == [[0, 1], [1, 0]]
    assert client(f"BF.MEXISTS raft:large {many} a b c") == [1] * 152 + [0]
    assert client("BF.CARD raft:large") == 152


def test_script_sees_booleans_in_resp3_and_an_error_for_a_full_filter(client):
    assert client("BF.RESERVE full 0.001 1 NONSCALING") == OK
    script = "local r = redis.call('BF.MADD', 'full', 'a', 'b') return {r[1], r[2].err}"
    client.cluster.send(client.node, client.connection, ("EVAL", script, 0))
    assert client.receive() == [[1, b"ERR non scaling filter is full"]]
    assert client("EVAL redis.setresp(3)return(type(redis.call('BF.EXISTS','full','a'))) 0") == b"boolean"


def test_transaction_has_no_effect_if_a_filter_reaches_a_limit(client):
    replies = client.pipeline("MULTI", "SET untouched 1", "BF.RESERVE huge 0.01 1000000000", "EXEC")
    assert "larger than" in replies[-1]
    assert client("EXISTS untouched huge") == 0


def test_filter_moves_between_keyspaces_and_databases(client):
    assert client(f"BF.INSERT first CAPACITY 100000 ITEMS {ITEMS}") == [1] * 40
    payload = client("DUMP first")
    assert client.pipeline("COPY first chain:copy", "RENAME chain:copy last", "MOVE last 1") == [1, OK, 1]
    assert Client(client.cluster, database=1)("DUMP last") == payload
    assert client("SCAN 0 MATCH fir* COUNT 1000 TYPE MBbloom--")[1] == [b"first"]


def test_only_changes_are_notified():
    cluster = started(1)
    client, subscriber = Client(cluster), Client(cluster)
    assert client("CONFIG SET notify-keyspace-events Kg") == OK
    subscriber("SUBSCRIBE __keyspace@0__:k")
    client.pipeline("BF.RESERVE k 0.01 9", "BF.ADD k a", "BF.ADD k a", "BF.INSERT k ITEMS b", "DEL k")
    events = [message[2] for message in subscriber.receive(9, within_ms=50)]
    assert events == [b"bloom.reserve", b"bloom.add", b"bloom.add", b"del"]


def test_pages_count_towards_maxmemory():
    client = Client(started(1))
    assert client.pipeline("CONFIG SET maxmemory 200000", "BF.RESERVE k 0.01 1000000") == [OK, OK]
    assert client(f"BF.MADD k {ITEMS}") == [1] * 40
    client.cluster.run(200)
    assert client("BF.ADD k a").startswith("OOM")
    assert client.pipeline("BF.EXISTS k item-1", "DEL k") == [1, 1]
    client.cluster.run(200)
    assert client("BF.ADD k a") == 1


def test_acl_category_selects_the_commands():
    cluster = started(1)
    client, user = Client(cluster), Client(cluster)
    assert len(client("ACL CAT bloom")) == 11
    assert client("ACL SETUSER u on nopass ~* +@bloom -bf.reserve") == OK
    assert user.pipeline("AUTH u x", "BF.ADD k a", "BF.EXISTS k a") == [OK, 1, 1]
    assert [reply[:6] for reply in user.pipeline("BF.RESERVE j 0.1 1", "GET k")] == ["NOPERM"] * 2
