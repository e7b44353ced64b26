"""Numbered databases: selection, creation on the first write, isolation and flushing."""

from __future__ import annotations

import hiredis
import pytest
from tests.support.memory_cluster import Cluster

OK = b"OK"


def parse_all(data):
    reader = hiredis.Reader(notEnoughData=...)
    reader.feed(data)
    found = []
    while (reply := reader.gets()) is not ...:
        found.append(str(reply) if isinstance(reply, hiredis.ReplyError) else reply)
    return found


class Client:
    """One connection. Error replies are returned as text."""

    def __init__(self, cluster, node=1, database=0, clustered=False):
        self.cluster, self.node = cluster, node
        self.connection = cluster.connect(node, clustered)
        if database:
            assert self(f"SELECT {database}") == OK

    def send(self, *commands):
        self.cluster.send(self.node, self.connection, *[tuple(command.split()) for command in commands])

    def receive(self, count=1, within_ms=4000):
        found = []
        for _ in range(within_ms // 2):
            self.cluster.run(2)
            found += parse_all(self.cluster.received(self.node, self.connection))
            if len(found) >= count:
                break
        return found

    def pipeline(self, *commands, within_ms=4000):
        self.send(*commands)
        return self.receive(len(commands), within_ms)

    def __call__(self, command, within_ms=4000):
        (reply,) = self.pipeline(command, within_ms=within_ms)
        return reply


def started(nodes=3):
    cluster = Cluster(nodes)
    cluster.leader = cluster.elect()
    cluster.run(100)
    return cluster


def databases_of(cluster, node=1):
    return sorted(cluster.hosts[node].router.tables)


@pytest.mark.parametrize("nodes", [1, 3])
def test_first_write_creates_an_isolated_database_without_an_election_timeout(nodes):
    cluster = started(nodes)
    zero, one = Client(cluster), Client(cluster, nodes, database=1)
    assert zero("SET k zero") == OK
    assert one("SET k one", within_ms=100) == OK
    assert (zero("GET k"), one("GET k"), Client(cluster, 1, 1)("GET k")) == (b"zero", b"one", b"one")
    assert one.pipeline("SET other 1", "DBSIZE", "SELECT 0", "DBSIZE", "KEYS *") == [OK, 2, OK, 1, [b"k"]]
    assert all(table.sole_owner for table in cluster.hosts[1].router.tables.values())


def test_reads_and_deletions_in_a_missing_database_create_nothing():
    cluster = started()
    client = Client(cluster, 2, database=5)
    commands = ("GET k", "DBSIZE", "SCAN 0", "RANDOMKEY", "TTL k", "DEL k", "FLUSHDB", "MGET a b", "FLUSHALL")
    assert client.pipeline(*commands) == [None, 0, [b"0", []], None, -2, 0, OK, [None, None], OK]
    assert databases_of(cluster, 2) == [0]


def test_select_rejects_bad_indexes_and_reset_returns_to_database_0():
    cluster = started(1)
    client = Client(cluster, database=15)
    assert client.pipeline("SELECT 16", "SELECT -1") == ["ERR DB index is out of range"] * 2
    assert client.pipeline("SET k 15", "RESET", "GET k") == [OK, b"RESET", None]
    assert client.pipeline("CONFIG SET databases 20", "SELECT 19") == [OK, OK]
    clustered = Client(cluster, clustered=True)
    assert clustered.pipeline("SELECT 0", "SELECT 1") == [OK, "ERR SELECT is not allowed in cluster mode"]


@pytest.mark.parametrize("flushall", ["FLUSHALL", "CLIENT ONCE me 1 FLUSHALL"])
def test_flushdb_empties_one_database_and_flushall_all_but_named_keyspaces(flushall):
    cluster = started()
    clients = zero, one, _ = [Client(cluster, database + 1, database) for database in range(3)]
    assert zero("KEYSPACE CREATE carts") == OK
    for client in clients:
        assert client.pipeline("SET k v", "SET carts:1 v") == [OK, OK]
    assert one("FLUSHDB") == OK
    assert [client("DBSIZE") for client in clients] == [2, 0, 2]
    assert one.pipeline("SET k v", flushall) == [OK, OK]
    assert [client("KEYS *") for client in clients] == [[b"carts:1"], [], []]
    assert one.pipeline("CONFIG SET flushall-keyspaces yes", "FLUSHALL") == [OK, OK]
    assert zero("DBSIZE") == 0


def test_transactions_scripts_and_blocking_commands_create_and_use_the_selected_database():
    cluster = started()
    assert Client(cluster, 1, 1).pipeline("MULTI", "INCR k", "EXEC")[2] == [1]
    assert Client(cluster, 2, 2)("EVAL return(redis.call('incrby',KEYS[1],2)) 1 k") == 2
    assert Client(cluster, 3, 3).pipeline("CLIENT ONCE me 1 INCRBY k 3", "CLIENT ONCE me 1 INCRBY k 3") == [
        3,
        3,
    ]
    assert [Client(cluster, 1, database)("GET k") for database in range(4)] == [None, b"1", b"2", b"3"]
    waiter = Client(cluster, 2, 4)
    waiter.send("BLPOP queue 0")
    assert Client(cluster)("RPUSH queue zero") == Client(cluster, 3, 4)("RPUSH queue four") == 1
    assert waiter.receive() == [[b"queue", b"four"]]


@pytest.mark.parametrize(("written", "result"), [(0, [OK]), (1, None)])
def test_watch_concerns_the_database_in_which_it_was_sent(written, result):
    cluster = started()
    client = Client(cluster, 2, database=1)
    assert client.pipeline("WATCH k", "SELECT 0") == [OK, OK]
    assert Client(cluster, 1, written)("SET k changed") == OK
    assert client.pipeline("MULTI", "SET other 1", "EXEC")[2] == result
