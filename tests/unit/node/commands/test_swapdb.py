"""SWAPDB exchanges two databases on all nodes at once, even on a node that has missed it."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster


def with_two_databases(*definitions):
    cluster = started()
    for definition in definitions:
        assert Client(cluster)(f"KEYSPACE CREATE {definition}") == OK
    for database in (1, 2):
        assert Client(cluster, 1, database)(f"SET k {database}") == OK
    cluster.run(100)
    return cluster


def values(cluster: Cluster, *databases):
    """Return the distinct values that the nodes read for the key `k` in these databases."""
    return {
        tuple(Client(cluster, node, database)("GET k") for database in databases) for node in cluster.hosts
    }


@pytest.mark.slow
def test_swap_applies_on_all_nodes_and_survives_restarts():
    cluster = with_two_databases(":db2 PARTITION hash SHARDS 2")
    assert Client(cluster, 2)("SWAPDB 1 2") == OK
    assert values(cluster, 1, 2) == {(b"2", b"1")}
    assert Client(cluster, 3)("SWAPDB 2 5") == OK
    for node in (1, 2, 3):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.elect()
    cluster.run(500)
    assert values(cluster, 1, 2, 5) == {(b"2", None, b"1")}


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [3, 1], ids=["local replica", "proxy"])
def test_node_with_a_stale_catalogue_neither_reads_nor_writes_through_the_old_mapping(replicas):
    cluster = started()
    leader = cluster.elect()
    stale = 1 + leader % 3
    for database in (1, 2):
        nodes = f"NODES {leader}" if replicas == 1 else ""
        assert Client(cluster)(f"KEYSPACE CREATE :db{database} REPLICAS {replicas} {nodes}") == OK
        assert Client(cluster, stale, database)(f"SET k {database}") == OK
    cluster.run(300)
    reader, writer, scripted, multi = [Client(cluster, stale, 1) for _ in range(4)]
    metadata = cluster.hosts[stale].router.default
    metadata.apply = lambda now_ns, limit: False
    assert Client(cluster, leader)("SWAPDB 1 2") == OK
    assert not cluster.hosts[stale].router.swap_epochs
    reader.send("GET k")
    writer.send("SET written 1")
    multi.send("MULTI", "SET queued 1", "EXEC")
    cluster.send(stale, scripted.connection, ("EVAL", "return redis.call('GET', 'k')", 0))
    assert [client.receive(within_ms=50) for client in (reader, writer, scripted)] == [[], [], []]
    del metadata.apply
    assert [client.receive() for client in (reader, writer, scripted)] == [[b"2"], [OK], [b"2"]]
    assert multi.receive(3)[-1] == [OK]
    assert [Client(cluster, 1, database)("EXISTS written queued") for database in (1, 2)] == [2, 0]


def test_swap_wakes_blocked_clients_aborts_watchers_and_invalidates_caches():
    cluster = with_two_databases()
    assert Client(cluster, 1, 2)("RPUSH list x") == 1
    waiter, watcher, bystander, cache = [Client(cluster, 2, database) for database in (1, 1, 0, 1)]
    waiter.send("BLPOP list 0")
    assert (watcher("WATCH k"), bystander("WATCH k")) == (OK, OK)
    cache.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET k")
    assert Client(cluster, 3)("SWAPDB 1 2") == OK
    assert waiter.receive(within_ms=20) == [[b"list", b"x"]]
    assert b"invalidate\r\n_\r\n" in cluster.received(2, cache.connection)
    assert watcher.pipeline("MULTI", "SET k 0", "EXEC")[-1] is None
    assert bystander.pipeline("MULTI", "SET k 0", "EXEC")[-1] == [OK]
    assert watcher.pipeline("WATCH k", "MULTI", "GET k", "EXEC")[-1] == [b"2"]


@pytest.mark.slow
def test_concurrent_swaps_all_take_effect_and_lose_no_write():
    cluster = with_two_databases()
    swappers, counter = [Client(cluster, node) for node in (1, 2, 3)], Client(cluster, 2, 1)
    for client in swappers:
        client.send("SWAPDB 1 2")
        counter.send(*["INCR n"] * 5)
    assert [client.receive() for client in swappers] == [[OK]] * 3
    assert len(counter.receive(15)) == 15
    assert values(cluster, 1, 2) == {(b"2", b"1")}
    assert sum(int(Client(cluster, 1, database)("GET n") or 0) for database in (1, 2)) == 15


@pytest.mark.slow
def test_swap_with_an_unavailable_database_is_cancelled():
    cluster = started()
    leader = cluster.elect()
    lost = 1 + leader % 3
    client = Client(cluster, leader, 1)
    assert client.pipeline(f"KEYSPACE CREATE :db2 REPLICAS 1 NODES {lost}", "SET k 1") == [OK, OK]
    cluster.kill(lost)
    assert client("SWAPDB 1 2").startswith("TRYAGAIN")
    assert client.pipeline("GET k", "SET k 2") == [b"1", OK]


@pytest.mark.slow
def test_database_0_is_swapped_only_without_named_keyspaces():
    cluster = with_two_databases()
    client = Client(cluster, 2)
    assert client.pipeline("SET k 0", "SWAPDB 0 1", "GET k") == [OK, OK, b"1"]
    assert values(cluster, 0, 1) == {(b"1", b"0")}
    assert "swap it back first" in client("KEYSPACE CREATE orders")
    assert client.pipeline("SWAPDB 1 0", "KEYSPACE CREATE orders", "GET k") == [OK, OK, b"0"]
    assert "named keyspaces exist" in client("SWAPDB 0 1")


def test_invalid_swaps_are_rejected():
    client = Client(started(1))
    assert client.pipeline("SWAPDB a 1", "SWAPDB 44 b", "SWAPDB 1 16", "SWAPDB 3 3") == [
        "ERR invalid first DB index",
        "ERR invalid second DB index",
        "ERR DB index is out of range",
        OK,
    ]
    assert client.pipeline("MULTI", "SWAPDB 0 1", "EXEC")[-1].startswith("EXECABORT")
