"""Numbered databases: selection, creation on the first write, isolation and flushing."""

import pytest
from tests.support.memory_client import OK, Client, started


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


@pytest.mark.slow
@pytest.mark.parametrize("flushall", ["FLUSHALL", "CLIENT ONCE me 1 FLUSHALL"])
def test_flushdb_empties_one_database_and_flushall_all_but_spared_keyspaces(flushall):
    cluster = started()
    clients = zero, one, _ = [Client(cluster, database + 1, database) for database in range(3)]
    assert zero("KEYSPACE CREATE carts SPAREDFROM all") == OK
    for client in clients:
        assert client.pipeline("SET k v", "SET carts:1 v") == [OK, OK]
    assert one("FLUSHDB") == OK
    assert [client("DBSIZE") for client in clients] == [2, 0, 2]
    assert one.pipeline("SET k v", flushall) == [OK, OK]
    assert [client("KEYS *") for client in clients] == [[b"carts:1"], [], []]
    assert one.pipeline("CONFIG SET carts:comity-spared-from flushdb", "FLUSHALL") == [OK, OK]
    assert zero("DBSIZE") == 0


@pytest.mark.slow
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


@pytest.mark.parametrize(("command", "reply"), [("GET k", b"new"), ("DEL k", 1), ("FLUSHALL", OK)])
def test_node_that_has_not_heard_of_a_database_does_not_treat_it_as_empty(command, reply):
    cluster = started()
    leader = cluster.elect()
    behind = leader % 3 + 1
    writer, late = Client(cluster, leader, 1), Client(cluster, behind, 1)
    cluster.cut |= {(node, behind) for node in cluster.hosts}
    assert writer("SET k new") == OK
    assert databases_of(cluster, behind) == [0]
    late.send(command)
    assert late.receive(within_ms=50) == []
    cluster.cut.clear()
    assert late.receive() == [reply]
    assert writer("EXISTS k") == (command == "GET k")


def test_first_writes_on_all_nodes_at_once_create_each_database_once():
    cluster = started()
    clients = [Client(cluster, node, database) for node in (1, 2, 3) for database in (1, 2)]
    for client in clients:
        client.send("INCR k")
    assert sorted(client.receive()[0] for client in clients) == [1, 1, 2, 2, 3, 3]


def test_databases_survive_a_restart_of_all_nodes():
    cluster = started()
    assert Client(cluster, 1, 7)("SET k seven") == OK
    for node in (1, 2, 3):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.elect()
    cluster.run(1000)
    assert (Client(cluster, 2, 7)("GET k"), Client(cluster, 2)("GET k")) == (b"seven", None)


def test_flushall_in_a_script_empties_the_other_databases():
    client = Client(started(1), database=1)
    assert client("SET k v") == OK
    assert client.pipeline("SELECT 0", "EVAL return(redis.call('flushall')) 0", "SELECT 1") == [OK] * 3
    assert client.pipeline("DBSIZE", "SET k v") == [0, OK]
    assert client.pipeline("DBSIZE", "MULTI", "FLUSHDB", "EXEC", "DBSIZE") == [1, OK, b"QUEUED", [OK], 0]


def test_notifications_monitor_and_info_name_the_database():
    cluster = started()
    client, subscriber, monitor = Client(cluster, 1, 3), Client(cluster, 2), Client(cluster, 1)
    assert client("CONFIG SET notify-keyspace-events KEA") == monitor("MONITOR") == OK
    subscriber("PSUBSCRIBE __key*")
    assert client("SET k v EX 100") == OK
    channels = [message[2] for message in subscriber.receive(4)]
    assert channels[:2] == [b"__keyspace@3__:k", b"__keyevent@3__:set"]
    assert b" [3 " in monitor.receive()[0]
    assert b" db=3 " in client("CLIENT INFO")
    assert client("INFO keyspace").split()[2:] == [b"db3:keys=1,expires=1,avg_ttl=0"]


@pytest.mark.slow
@pytest.mark.parametrize("exists", [False, True])
def test_tracked_key_is_invalidated_by_a_write_to_its_database(exists):
    cluster = started()
    reader, writer = Client(cluster, 1, 1), Client(cluster, 2, 1)
    if exists:
        assert writer("SET other v") == OK
    reader.pipeline("HELLO 3", "CLIENT TRACKING on")
    reader.send("GET k")
    cluster.run(20)
    assert writer("SET k v") == OK
    assert reader.receive(2)[:2] == [None, [b"invalidate", [b"k"]]]


def test_acl_rules_restrict_a_user_to_some_databases():
    cluster = started(1)
    admin, user = Client(cluster), Client(cluster)
    assert admin("ACL SETUSER cache on nopass +@all ~* db=2,1 (db=3 +select +get ~*)") == OK
    assert b"resetchannels db=1,2 +@all (~* resetchannels db=3 " in admin("ACL LIST")[0]
    assert admin("ACL DRYRUN cache SELECT 4") == b"User cache has no permissions to access database 4"
    denied = "NOPERM No permissions to access database"
    assert user.pipeline("AUTH cache x", "PING", "SELECT 1", "SET k v", "GET k") == [
        OK,
        b"PONG",
        OK,
        OK,
        b"v",
    ]
    for command in (
        "SELECT 0",
        "FLUSHALL",
        "COPY k l DB 0",
        "CLIENT ONCE me 1 FLUSHALL",
        "KEYSPACE DROP :db3 DELETE",
    ):
        assert user(command) == denied
    assert user.pipeline("SELECT 3", "GET k") == [OK, None]
    assert user("SET k v").startswith("NOPERM")
    assert user.pipeline("RESET", "AUTH cache x", "GET k", "DBSIZE", "WATCH k")[2:] == [denied] * 3
    for rule in ("db=", "db=x", "db=1,,2", "db=-1", "db=99999999999"):
        assert admin(f"ACL SETUSER cache {rule}").startswith("ERR Error in ACL SETUSER modifier")
