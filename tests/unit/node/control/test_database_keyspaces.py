"""An operator gives a numbered database its own replication mode, shards and memory limit."""

import json

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.keyspaces.creation import KeyspaceSpec

KEYS = ["plain", "carts:1", ":db1:x", "default:y", *(f"k{number}" for number in range(8))]


def info(client, name=":db1"):
    return json.loads(client(f"KEYSPACE INFO {name}"))


def alter(client, change):
    assert client(f"KEYSPACE ALTER :db1 {change}") == OK
    run_until_settled(client.cluster, within_ms=10_000)
    assert info(client)["state"] == "active"


@pytest.mark.slow_after_first
@pytest.mark.ci_cases("SHARDS 3 REPLICAS 1", "PARTITION range", "REPLICATION paxos")
@pytest.mark.parametrize(
    "change",
    [
        "SHARDS 3 REPLICAS 1",
        "PARTITION range",
        "REPLICATION chain",
        "REPLICATION primary-backup",
        "REPLICATION quorum",
        "REPLICATION paxos",
        "REPLICATION gossip",
    ],
)
def test_migration_of_a_database_moves_all_its_keys_and_no_others(change):
    cluster = started()
    zero, one = Client(cluster), Client(cluster, 2, database=1)
    assert zero("SET :db1:x zero") == OK
    assert one.pipeline(*[f"SET {key} {key}" for key in KEYS]) == [OK] * len(KEYS)
    for step in (change, "REPLICATION raft SHARDS 2 PARTITION hash"):
        alter(zero, step)
        assert one.pipeline(*[f"GET {key}" for key in KEYS]) == [key.encode() for key in KEYS]
        assert sorted(one("KEYS *")) == sorted(key.encode() for key in KEYS)
        assert zero("KEYS *") == [b":db1:x"]


def test_node_without_a_replica_proxies_commands_into_the_selected_database():
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE :db1 REPLICAS 1 NODES 1 SHARDS 2") == OK
    one = Client(cluster, 3, database=1)
    assert one.pipeline("MSET a 1 b 2", "INCR a", "MGET a b", "DBSIZE") == [OK, 2, [b"2", b"2"], 2]
    assert one.pipeline("WATCH a", "MULTI", "INCR a", "INCR b", "EXEC")[4] == [3, 3]
    assert one("EVAL return(redis.call('incr',KEYS[1])) 1 a") == 4
    assert one.pipeline("RPUSH l x", "BLPOP l 0") == [1, [b"l", b"x"]]
    assert Client(cluster, 1)("DBSIZE") == 0
    assert Client(cluster, 2)("CLIENT ONCE me 1 FLUSHALL") == OK
    assert one("DBSIZE") == 0


def test_memory_limit_set_before_the_first_write_applies_only_to_that_database():
    cluster = started(1)
    zero, one = Client(cluster), Client(cluster, database=1)
    assert zero("CONFIG SET :db1:maxmemory 10kb") == OK
    writes = [f"SET k{number} {'x' * 2000}" for number in range(20)]
    assert [zero(write) for write in writes] == [OK] * 20
    replies = [one(write) for write in writes]
    assert replies[0] == OK
    assert replies[-1].startswith("OOM")


def test_memory_limit_without_a_prefix_applies_to_databases_without_their_own():
    cluster = started(1)
    one, two = Client(cluster, database=1), Client(cluster, database=2)
    assert one("CONFIG SET maxmemory 10kb :db2:maxmemory 0") == OK
    writes = [f"SET k{number} {'x' * 2000}" for number in range(20)]
    assert [two(write) for write in writes] == [OK] * 20
    assert [one(write) for write in writes][-1].startswith("OOM")
    assert one("CONFIG SET maxmemory-policy allkeys-lru") == OK
    cluster.run(200)
    assert one(writes[-1]) == OK
    assert one("DBSIZE") < 10


@pytest.mark.parametrize("shards", [1, 2])
def test_range_error_names_the_keyspace_of_the_database(shards):
    client = Client(started(1), database=1)
    assert client(f"KEYSPACE CREATE :db1 PARTITION hash SHARDS {shards}") == OK
    for bounds in ("a z", "user: user;"):
        assert "KEYSPACE ALTER :db1 PARTITION range" in client(f"COMITY.RANGE {bounds}")


def test_alter_or_node_settings_define_a_database_before_its_first_write():
    cluster = started(1, wanted={1: (KeyspaceSpec(name=":db2", replication="chain", shards=2),)})
    client = Client(cluster, database=2)
    assert client.pipeline("SET k v", "KEYSPACE ALTER :db1 REPLICATION quorum") == [OK, OK]
    assert (info(client)["replication"], info(client, ":db2")["replication"]) == ("quorum", "chain")
    assert len(info(client, ":db2")["shards"]) == 2
    assert cluster.hosts[1].router.tables[0].sole_owner is not None


def test_dropped_database_is_empty_and_is_created_again_by_a_write():
    cluster = started()
    one = Client(cluster, 2, database=1)
    assert one("SET k old") == OK
    assert "database 1 exists" in one("CONFIG SET databases 1")
    assert "cannot move to 'default'" in one("KEYSPACE DROP :db1 KEEP")
    assert one.pipeline("KEYSPACE DROP :db1 DELETE", "GET k", "SET l new", "KEYS *") == [OK, None, OK, [b"l"]]


@pytest.mark.parametrize("name", [":db0", ":db01", ":db", ":db1:2", "db:1"])
def test_other_names_with_a_colon_stay_invalid(name):
    assert "printable characters without ':'" in Client(started(1))(f"KEYSPACE CREATE {name}")


def test_flushall_with_a_leaderless_database_is_rejected_and_deletes_nothing():
    zero = Client(started(1))
    assert zero.pipeline("KEYSPACE CREATE :db1 REPLICATION quorum", "SET k v") == [OK, OK]
    assert "not supported in keyspace ':db1' (quorum)" in zero("CLIENT ONCE me 1 FLUSHALL")
    assert zero("GET k") == b"v"
