"""Listings and counts cover every keyspace, and have each key once."""

from functools import partial

import pytest
from tests.support.backend_cluster import BackendCluster
from tests.support.memory_client import OK, Client, started

from comity.node.dispatch.sub_requests import MERGE_FUNCTION_BY_TIPS
from comity.node.groups.keyed import key_walks
from comity.simulator.runtime.external_backend import SimulatedEngine

KEYS = [b"users:%d" % number for number in range(200)]
BACKEND = "engine URL simulated://engine"


def fill(client, keys=KEYS):
    assert client.pipeline(*[b"SET %b v" % key for key in keys], within_ms=60_000) == [OK] * len(keys)


def test_listing_in_a_transaction_covers_named_keyspaces():
    cluster = started(1, BackendCluster)
    cluster.migrate("CREATE users")
    client = Client(cluster)
    assert client("MSET k v users:k v") == OK
    size, keys, (cursor, page) = client.pipeline("MULTI", "DBSIZE", "KEYS *", "SCAN 0", "EXEC")[-1]
    assert (size, cursor) == (2, b"0")
    assert sorted(keys) == sorted(page) == [b"k", b"users:k"]
    cluster.migrate("CREATE locks REPLICATION paxos")
    assert "keyspace 'locks'" in client.pipeline("MULTI", "DBSIZE", "EXEC")[-1]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("pattern", ["*", "users:*"])
@pytest.mark.parametrize(
    ("before", "change"),
    [
        (["users"], "ALTER users REPLICATION paxos"),
        (["users"], f"ALTER users REPLICATION {BACKEND}"),
        (["users REPLICATION quorum"], "ALTER users REPLICATION raft"),
        (["users REPLICATION gossip"], "DROP users KEEP"),
        (["locks REPLICATION paxos"], "CREATE users REPLICATION quorum"),
        (["locks REPLICATION paxos", "users REPLICATION paxos"], "ALTER users REPLICATION raft"),
    ],
)
def test_scan_returns_every_key_through_a_change_of_mode(before, change, pattern):
    cluster = started(1, BackendCluster)
    for each in before:
        cluster.migrate(f"CREATE {each}")
    client, cursor, seen = Client(cluster), b"", set()
    fill(client)
    while cursor != b"0":
        cursor, page = client(f"SCAN {int(cursor or 0)} MATCH {pattern} COUNT 20")
        assert float(cursor) == int(cursor)
        seen.update(page)
        if change and len(seen) >= len(KEYS) // 2:
            cluster.migrate(change)
            change = ""
    assert seen == set(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [["DBSIZE"], ["MULTI", "DBSIZE", "EXEC"], ["EVAL return(redis.call('dbsize')) 0"]]
)
def test_dbsize_counts_each_key_once_while_the_source_of_a_migration_still_has_it(command):
    cluster = started(3, BackendCluster)
    client, router = Client(cluster), cluster.hosts[1].router
    fill(client, [*KEYS, b"plain"])
    Client(cluster).send("KEYSPACE CREATE users")
    counters, twice = [], 0
    for _ in range(1000):
        cluster.run(1)
        stored = [group.count_keys()[0] for group in router.groups() if group in router.log_replicas()]
        if sum(stored) > len(KEYS) + 1:
            twice += 1
            counters.append(Client(cluster))
            counters[-1].send(*command)
    assert twice
    for each in counters:
        assert each.receive(len(command))[-1] in (len(KEYS) + 1, [len(KEYS) + 1])


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["quorum", BACKEND])
def test_dbsize_without_a_log_is_exact_for_many_keys(monkeypatch, mode):
    monkeypatch.setattr(SimulatedEngine, "answer_rows", 99)  # Each of its replies sorts all rows.
    cluster = started(1, BackendCluster)
    cluster.migrate(f"CREATE users REPLICATION {mode}")
    client, count = Client(cluster), 7 * key_walks.PAGE_RECORDS + 1
    fill(client, [b"users:%d" % number for number in range(count)])
    assert client("DBSIZE") == count


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "paxos", BACKEND])
def test_info_counts_the_keys_of_other_nodes_and_does_not_wait_for_them(mode):
    cluster = started(3, BackendCluster)
    cluster.migrate(f"CREATE users NODES 3 REPLICATION {mode}")
    client = Client(cluster)
    fill(client, [*KEYS, b"plain"])
    for host in cluster.hosts.values():
        host.alerts.start()
    client("INFO keyspace")
    cluster.run(5100)
    cluster.kill(3)
    assert b"db0:keys=201,expires=0,avg_ttl=0\r\n" in client("INFO keyspace", within_ms=2)


@pytest.mark.parametrize("command", ["KEYS *", "SCAN 0 COUNT 1000"])
def test_listing_keeps_the_keys_that_migrate_before_its_parts_are_merged(command, monkeypatch):
    cluster = started(1, BackendCluster)
    cluster.migrate("CREATE users")
    client, router = Client(cluster), cluster.hosts[1].router
    fill(client, KEYS[:5])
    merges = []
    for tips, merge in MERGE_FUNCTION_BY_TIPS.items():

        def record(*arguments, merge=merge):
            merges.append(partial(merge, *arguments))
            return merge(*arguments)

        monkeypatch.setitem(MERGE_FUNCTION_BY_TIPS, tips, record)
    client(command)
    (merge_again,) = merges
    source = router.tables[0].route_key(KEYS[0]).number
    cluster.migrate("ALTER users SHARDS 2")
    assert not router.still_owns(source, KEYS[0])
    monkeypatch.setattr(router, "migration_sources", {source})
    assert merge_again().count(b"users:") == 5
