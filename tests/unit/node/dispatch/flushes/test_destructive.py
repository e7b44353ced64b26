"""Flushes, SWAPDB and drops leave an event, unless they certainly did nothing."""

import json
from unittest.mock import Mock

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.keyspaces import destructive_events
from comity.keyspaces.catalogue import EMPTY, DestructiveEvent
from comity.keyspaces.destructive_events import MAX_EVENTS, affected_text
from comity.node.dispatch.flushes.destructive import DestructiveRecorder

ALL = "database 0, database 1, database 2"


def script(text, *keys):
    return ["EVAL", text, len(keys), *keys]


def filled(nodes=1):
    cluster = started(nodes, RecordingCluster)
    client = Client(cluster, nodes)
    for each in ("KEYSPACE CREATE :db1 SHARDS 2", "KEYSPACE CREATE x", "SET x:1 v", "SET k v"):
        assert client(each) == OK
    assert client.pipeline("SELECT 2", "SET k v", "SELECT 1", "SET k v", "SELECT 0") == [OK] * 5
    return cluster, client


def summary(cluster):
    return [(each.command, affected_text(each), each.is_done) for each in cluster.events()]


DONE = [
    (["FLUSHALL"], "FLUSHALL", ALL),
    (["flushdb async"], "FLUSHDB", "database 0"),
    (["SELECT 1", "FLUSHDB", "SELECT 0"], "FLUSHDB", "database 1"),
    (["CLIENT ONCE a 1 FLUSHALL"], "FLUSHALL", ALL),
    (["SET a b", "CLIENT ONCE a 2 FLUSHDB"], "FLUSHDB", "database 0"),
    (["CLIENT ONCE a 3 FLUSHDB"], "FLUSHDB", "database 0"),
    (["COMITY.AT linearizable FLUSHDB"], "FLUSHDB", "database 0"),
    (["MULTI", "FLUSHDB", "SET a b", "EXEC"], "FLUSHDB", "database 0"),
    (["MULTI", "FLUSHALL", "EXEC"], "FLUSHALL", ALL),
    (["MULTI", "FLUSHDB", "SELECT 2", "FLUSHDB", "SELECT 0", "EXEC"], "FLUSHDB", "database 0, database 2"),
    ([script("redis.call('flushdb')")], "FLUSHDB", "database 0"),
    ([script("return 1"), script("redis.call('flushdb')"), script("return 1")], "FLUSHDB", "database 0"),
    ([script("redis.call('flushall')")], "FLUSHALL", ALL),
    ([script("redis.call('select', 1) redis.call('flushdb')")], "FLUSHDB", "database 1"),
    ([script("redis.call('flushdb') error('late')")], "FLUSHDB", "database 0"),
    (["MULTI", "FLUSHDB", script("redis.call('flushall')"), "EXEC"], "FLUSHALL", ALL),
    (["SWAPDB 1 2"], "SWAPDB", "database 1, database 2"),
    (["CONFIG SET x:comity-spared-from flushdb", "FLUSHALL"], "FLUSHALL", f"{ALL}, keyspace x"),
    (["CONFIG SET x:comity-spared-from none", "FLUSHDB"], "FLUSHDB", "database 0, keyspace x"),
    ([script("redis.call('flushdb')", "x:1")], "FLUSHDB", "database 0, keyspace x"),
    (["KEYSPACE DROP x DELETE"], "KEYSPACE DROP DELETE", "keyspace x"),
]


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_each_destructive_command_leaves_one_event_and_one_log_line(nodes):
    cluster, client = filled(nodes)
    assert client("CONFIG SET x:comity-spared-from all") == OK
    for count, (commands, name, affected) in enumerate(DONE, 1):
        replies = client.pipeline(*commands)
        replies += [each for reply in replies if isinstance(reply, list) for each in reply]
        assert all("late" in str(each) for each in replies if isinstance(each, str | Exception)), replies
        assert summary(cluster)[count - 1 :] == [(name, affected, True)], commands
        lines = [fields for _, event, fields in cluster.notes if event == "destructive command"]
        assert [(each["command"], each["affects"]) for each in lines[count - 1 :]] == [(name, affected)]


@pytest.mark.parametrize("flush", ["CLIENT ONCE c 1 FLUSHDB", "CLIENT ONCE c 1 FLUSHALL"])
def test_retried_flush_leaves_no_second_event(flush):
    cluster = started(1, RecordingCluster)
    client = Client(cluster)
    assert client.pipeline(flush, "SET k v") == [OK, OK]
    cluster.run(50)
    assert client.pipeline(flush, "EXISTS k") == [OK, 1]
    assert [each.is_done for each in cluster.events()] == [True]
    assert [event for _, event, _ in cluster.notes].count("destructive command") == 1


@pytest.mark.parametrize("first", ["FLUSHDB", "CLIENT ONCE c 1 FLUSHDB"])
def test_pipelined_flushes_have_an_event_each(first):
    cluster = started(1, RecordingCluster)
    assert Client(cluster).pipeline(first, "SET k v", "FLUSHDB", "CLIENT ONCE c 2 FLUSHDB") == [OK] * 4
    cluster.run(50)
    assert summary(cluster) == [("FLUSHDB", "database 0", True)] * 3


def test_run_of_flushes_is_not_executed_as_one_batch():
    cluster = started(1, RecordingCluster)
    assert Client(cluster).pipeline("FLUSHDB typo", *["FLUSHDB"] * 4)[1:] == [OK] * 4
    assert summary(cluster) == [("FLUSHDB", "database 0", True)]
    assert cluster.events()[0].flush.merged == (2, 3, 4)


def test_retried_flushall_has_no_event_for_a_database_that_it_spares():
    cluster = started(1, RecordingCluster)
    client, flush = Client(cluster), "CLIENT ONCE c 1 FLUSHALL"
    assert client.pipeline(flush, "SELECT 1", "SET k v") == [OK] * 3
    cluster.run(50)
    assert client.pipeline(flush, "EXISTS k") == [OK, 1]
    assert summary(cluster) == [("FLUSHALL", "database 0", True)]


def test_repeated_flush_of_other_groups_has_its_own_event():
    cluster = started(1, RecordingCluster)
    for database in (1, 2):
        replies = Client(cluster, database=database).pipeline(
            "SET k v", "CLIENT ONCE c 1 FLUSHDB", "EXISTS k"
        )
        assert replies == [OK, OK, 0]
    assert summary(cluster) == [("FLUSHDB", "database 1", True), ("FLUSHDB", "database 2", True)]


def test_retry_of_a_flush_with_an_unknown_outcome_has_its_own_event(monkeypatch):
    cluster = started(1, RecordingCluster)
    client = Client(cluster)
    with monkeypatch.context() as patch:  # As if the node had crashed at this point.
        patch.setattr(DestructiveRecorder, "store_outcome", Mock())
        assert client("CLIENT ONCE c 1 FLUSHDB") == OK
    assert client("CLIENT ONCE c 1 FLUSHDB") == OK
    assert [each.is_done for each in cluster.events()] == [False, True]


def test_commands_that_do_nothing_leave_no_event():
    cluster, client = filled()
    for commands in (
        ["FLUSHALL NOW"],
        ["SELECT 7", "FLUSHDB", "SELECT 0"],
        ["WATCH k", "SET k w", "MULTI", "FLUSHDB", "EXEC"],
        ["MULTI", "FLUSHALL", "NOSUCH", "EXEC"],
        ["MULTI", "FLUSHALL", "DISCARD"],
        ["MULTI", "CLIENT ONCE c 1 FLUSHALL", "EXEC"],
        ["MULTI", "SELECT 7", "FLUSHDB", "SELECT 0", "CLIENT ONCE c 1 FLUSHDB", "EXEC"],
        [["EVAL_RO", "redis.call('flushall')", 0]],
        [script("if false then redis.call('flushall') end")],
        ["SWAPDB 0 1", "SWAPDB 1 1", "KEYSPACE DROP missing DELETE"],
        ["ACL SETUSER default -flushall", "FLUSHALL", script("redis.call('flushall')")],
    ):
        client.pipeline(*commands)
        assert summary(cluster) == [], commands
    assert client("EXISTS k") == 1


@pytest.mark.parametrize(
    "commands", ["MULTI;FLUSHDB;EXEC", "MULTI;FLUSHDB;CLIENT ONCE c 1 EXEC", "CLIENT ONCE c 1 FLUSHDB"]
)
def test_atomic_flush_of_two_shards_is_one_event(commands):
    cluster, client = filled()
    assert client.pipeline("SELECT 1", *commands.split(";"), "DBSIZE")[-1] == 0
    assert len(summary(cluster)) == 1


def test_event_has_user_and_time_and_survives_a_restart():
    cluster, client = filled()
    assert client.pipeline("ACL SETUSER ada on >pw +@all ~*", "AUTH ada pw") == [OK, OK]
    began_ms = cluster.wall_ms
    assert client("FLUSHALL") == OK
    ended_ms = cluster.wall_ms
    cluster.run(50)
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    (event,) = json.loads(Client(cluster)("COMITY.DESTRUCTIVE"))
    assert (event["number"], event["user"], event["done"]) == (1, "ada", True)
    assert began_ms <= event["at_ms"] <= ended_ms


@pytest.mark.slow
def test_many_clients_can_flush_at_once():
    cluster = started(3, RecordingCluster)
    clients = [Client(cluster, 1 + number % 3) for number in range(45)]
    for client in clients:
        client.send("FLUSHDB")
    assert [client.receive() for client in clients] == [[OK]] * 45
    cluster.run(200)
    assert summary(cluster) == [("FLUSHDB", "database 0", True)]
    assert sorted(cluster.events()[0].flush.merged) == [*range(2, 46)]


def test_script_whose_final_run_does_not_flush_leaves_no_event():
    cluster = started(3, RecordingCluster)
    flusher, other = Client(cluster, 2), Client(cluster, 2)
    other.send("SET guard 1")
    flusher.send(script("if not redis.call('get', 'guard') then redis.call('flushdb') end", "guard"))
    assert (flusher.receive(), other.receive(), other("GET guard")) == ([None], [OK], b"1")
    assert summary(cluster) == []


def test_routine_flushes_do_not_displace_a_rare_event():
    catalogue = EMPTY
    for number in range(3 * MAX_EVENTS):
        command = "FLUSHDB" if number else "FLUSHALL"
        event = DestructiveEvent(
            token=str(number), at_ms=0, user="", address="", command=command, keyspaces=()
        )
        catalogue = destructive_events.with_event(catalogue, event)
        catalogue = destructive_events.with_outcome(catalogue, event.token, is_done=True)
    numbers = [event.number for event in destructive_events.log_of(catalogue).events]
    assert numbers == [1, *range(2 * MAX_EVENTS + 2, 3 * MAX_EVENTS + 1)]


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL", script("redis.call('flushdb')")])
def test_flush_deletes_the_keys_of_a_keyspace_that_was_dropped_with_keep(flush):
    cluster = started(1, RecordingCluster)
    client = Client(cluster)
    for each in (
        *[f"KEYSPACE CREATE {name} SPAREDFROM all" for name in "xy"],
        "MSET x:1 v y:1 v k v",
        "KEYSPACE DROP x KEEP",
    ):
        assert client(each) == OK
    assert client.pipeline(flush, "KEYS *")[1] == [b"y:1"]
    assert affected_text(cluster.events()[-1]) == "database 0"
