"""CLIENT ONCE executes a request once, even if the client retries it after SWAPDB."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.slow_coordinator import delay

from comity.protocols.two_phase import Step
from comity.store.commands import session_export


@pytest.mark.parametrize(("other", "definition"), [(0, ""), (2, "PARTITION hash SHARDS 3 REPLICAS 1")])
def test_retry_after_a_swap_gets_the_first_reply(other, definition, monkeypatch):
    monkeypatch.setattr(session_export, "PAGE_SESSIONS", 2)
    cluster = started()
    if definition:
        assert Client(cluster)(f"KEYSPACE CREATE :db{other} {definition}") == OK
    clients = {database: Client(cluster, 2, database) for database in (1, other)}

    def send_requests():
        for database, client in clients.items():
            requests = [f"CLIENT ONCE c{database}-{name} 1 INCR {name}{database}" for name in "abc"]
            assert client.pipeline(*requests) == [1, 1, 1]
            transaction = client.pipeline("MULTI", f"INCR t{database}", f"CLIENT ONCE t{database} 1 EXEC")
            assert transaction[-1] == [1]

    send_requests()
    assert Client(cluster, 3)(f"SWAPDB 1 {other}") == OK
    send_requests()
    assert sorted(clients[other]("KEYS *")) == [b"a1", b"b1", b"c1", b"t1"]
    assert clients[1]("DBSIZE") == 4
    assert clients[1]("CLIENT ONCE c1-a 2 INCRBY new 5") == 5


@pytest.mark.parametrize(
    "commands",
    [
        ["CLIENT ONCE c 1 MSET a 1 b 1"],
        ["CLIENT ONCE c 1 MSETNX a 1 b 1"],
        ["MULTI", "INCR a", "INCR b", "CLIENT ONCE c 1 EXEC"],
    ],
    ids=["MSET", "MSETNX", "EXEC"],
)
def test_swap_waits_for_the_reply_of_a_request_that_is_only_prepared(commands):
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE :db2 PARTITION hash SHARDS 2") == OK
    client, operator = Client(cluster, 2, 2), Client(cluster, 3, 1)
    assert operator("SET other 1") == OK
    resume = delay(cluster.hosts[2].coordinator, lambda request: request.step is Step.DECIDE)
    first = client.pipeline(*commands)
    assert any(each.machine.context.txns.votes for each in cluster.hosts[2].router.log_replicas())
    operator.send("SWAPDB 1 2")
    cluster.run(100)
    resume()
    cluster.turn(2)
    assert operator.receive() == [OK]
    assert client.pipeline(*commands) == first
    assert (client("KEYS *"), operator("MGET a b")) == ([b"other"], [b"1", b"1"])


@pytest.mark.slow
def test_swap_is_not_starved_by_clients_that_always_have_a_request_prepared():
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE :db2 PARTITION hash SHARDS 2") == OK
    writers, operator = [Client(cluster, 2, 2) for _ in range(3)], Client(cluster, 3, 1)
    assert operator("SET other 1") == OK
    replies, rounds = [], 0
    while not replies:
        resume = delay(cluster.hosts[2].coordinator, lambda request: request.step is Step.DECIDE)
        rounds += 1
        for at, writer in enumerate(writers):
            writer.send(f"CLIENT ONCE c{at} {rounds} MSET {{a}}{at} 1 {{b}}{at} 1")
        cluster.run(20)
        if rounds == 1:
            assert any(each.machine.context.txns.votes for each in cluster.hosts[2].router.log_replicas())
            operator.send("SWAPDB 1 2")
        replies = operator.receive(within_ms=20)
        resume()
        cluster.turn(2)
    assert replies == [OK]


@pytest.mark.slow
def test_swap_finishes_although_one_database_is_dropped_meanwhile():
    cluster = started(fast_path=False)
    leader = cluster.elect()
    slow = 1 + leader % 3
    client, operator = Client(cluster, leader, 1), Client(cluster, leader)
    for database, node in ((1, slow), (2, leader)):
        assert operator(f"KEYSPACE CREATE :db{database} REPLICAS 1 NODES {node}") == OK
    assert client("CLIENT ONCE c 1 INCR n") == 1
    host, metadata, syncs = cluster.hosts[slow], cluster.hosts[leader].reconciler.metadata, []
    finish_sync = host.on_wal_written
    host.fast_path.on_wal_written = lambda at: (
        syncs.append(at) if metadata.catalogue.swap else finish_sync(at)
    )
    client.send("SWAPDB 1 2")
    assert client.receive(within_ms=20) == []
    operator.send("KEYSPACE DROP :db2 DELETE")
    cluster.run(200)
    assert metadata.catalogue.swap
    assert not metadata.catalogue.has_keyspace(":db2")
    host.fast_path.on_wal_written = finish_sync
    finish_sync(*syncs)
    cluster.turn(slow)
    assert client.receive() == operator.receive() == [OK]
    assert (client("DBSIZE"), Client(cluster, leader, 2)("GET n")) == (0, b"1")


@pytest.mark.slow
def test_swap_of_many_slow_shards_is_not_cancelled():
    cluster = started(fast_path=False)
    leader = cluster.elect()
    slow = 1 + leader % 3
    client = Client(cluster, leader, 1)
    assert client(f"KEYSPACE CREATE :db2 PARTITION hash SHARDS 12 REPLICAS 1 NODES {slow}") == OK
    assert client("CLIENT ONCE c 1 INCR n") == 1
    cluster.run(500)
    host, syncs = cluster.hosts[slow], []
    finish_sync, host.fast_path.on_wal_written = host.on_wal_written, syncs.append
    client.send("SWAPDB 1 2")
    for _ in range(15):  # Each sync takes 200 ms.
        cluster.run(200)
        while syncs:
            finish_sync(syncs.pop(0))
        cluster.turn(slow)
    assert client.receive() == [OK]
