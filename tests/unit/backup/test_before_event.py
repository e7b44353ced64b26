"""A backup is replayed to the instant before a destructive command, in every shard."""

import random
from contextlib import contextmanager

import pytest
from tests.support.backed_up_events import KEYS, backed_up, before, contents, fill
from tests.support.backup_cluster import BackupHarness
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster
from tests.support.replies import parse_replies

from comity.backup import capture
from comity.backup.before_event import replay_before
from comity.backup.errors import BackupError
from comity.backup.format import PARTIAL
from comity.keyspaces import database_swaps
from comity.node.dispatch.flushes.destructive import _Recording
from comity.node.host import Host
from comity.node.runtime.messages.backup import Changed, ResumeWrites
from comity.store.engines.memory import MemoryEngine


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "flush",
    [
        ["FLUSHALL"],
        ["MULTI", "FLUSHALL", "SET k0 later", "EXEC"],
        [["EVAL", "redis.call('flushall') redis.call('set', 'k0', 'later')", 0]],
    ],
)
def test_replay_separates_two_flushes_between_the_same_recovery_points(flush, nodes):
    backup, client = backed_up("KEYSPACE CREATE :db1 SHARDS 2 REPLICAS 1", nodes=nodes)
    for value in ("first", "second"):
        fill(client, value, 0, 1, 2)  # Database 2 is newer than the recovery point.
        client.pipeline(*flush)
    fill(client, "later", 0, 1, 2)
    for event, value in enumerate(("first", "second")):
        found = before(backup, event)
        assert not found.incomplete_groups
        for keyspace in ("default", ":db1", ":db2"):
            assert contents(found, keyspace) == dict.fromkeys(KEYS, value)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("setup", [[], ["KEYSPACE CREATE :db1"]])
@pytest.mark.parametrize(
    "flush",
    [
        ["MULTI", "SET k half", "flushall", "EXEC"],
        [["EVAL", "redis.call('set', 'k', 'half') redis.call('flushdb')", 0]],
        [["EVAL", "redis.call('set', 'k', 'half') redis.call('flushall')", 0]],
    ],
)
def test_replay_leaves_out_the_whole_transaction_of_a_flush(flush, setup):
    backup, client = backed_up(*setup, "SET k old")
    client.pipeline(*flush)
    assert contents(before(backup), "default") == {"k": "old"}


def test_replay_has_the_writes_that_were_acknowledged_while_the_flush_was_being_recorded():
    backup, flusher = backed_up("KEYSPACE CREATE :db1", nodes=3)
    writer, counts = Client(backup.cluster, 1, 1), [0]
    counts.append(writer("INCR n"))
    flusher.send("FLUSHALL")
    while counts[-1] > counts[-2]:
        counts.append(writer("INCR n"))
    assert contents(before(backup), ":db1") == {"n": str(counts[-2])}


@pytest.mark.slow
@pytest.mark.ci_cases("40")
@pytest.mark.parametrize("skew_ms", [0, 40])
def test_replay_under_load_ends_at_one_instant_in_all_shards(skew_ms, monkeypatch):
    backup, client = backed_up("KEYSPACE CREATE :db1 SHARDS 4 REPLICAS 1", nodes=3)
    cluster, draw, set_time = backup.cluster, random.Random(skew_ms), Host.set_time
    monkeypatch.setattr(
        Host,
        "set_time",
        lambda host, ns, ms, *fast: set_time(host, ns, ms + skew_ms * host.context.node, *fast),
    )
    counter, *movers = (Client(cluster, 1 + number % 3, 1) for number in range(4))
    for flush in [["FLUSHDB"]] * 4 + [["MULTI", "INCR k0", "FLUSHDB", "EXEC"]]:
        assert client.pipeline("SELECT 1", "FLUSHDB") == [OK, OK]
        fill(client, 100, 1)
        owed, counted = dict.fromkeys([client, counter, *movers], 0), 0
        for step in range(5000):
            idle = [each for each in owed if not owed[each]] if step < 45 else []
            for each in idle:
                if each is client:
                    commands = flush if step == 12 else []
                elif each is counter:
                    commands, counted = [f"SET n{counted} 0"], counted + 1
                else:
                    first, second = draw.sample(KEYS, 2)
                    commands = ["MULTI", f"DECRBY {first} {step}", f"INCRBY {second} {step}", "EXEC"]
                each.send(*commands)
                owed[each] = len(commands)
            if step == 12:
                acknowledged = counted - 1
            if not any(owed.values()):
                break
            cluster.run(1)
            for each in owed:
                owed[each] -= len(parse_replies(cluster.received(each.node, each.connection)))
        found = before(backup)
        restored = contents(found, ":db1")
        assert (sum(map(int, restored.values())), found.incomplete_groups) == (600, set())
        count = acknowledged if skew_ms else max(acknowledged, len(restored) - len(KEYS))
        assert restored.keys() >= {f"n{number}" for number in range(count)}


def test_replay_leaves_out_what_a_flushing_transaction_wrote_to_another_database():
    backup, client = backed_up("SET k old", "SELECT 1", "SET k old")
    assert client.pipeline("MULTI", "FLUSHDB", "SELECT 0", "SET k half", "EXEC")[-1] == [OK] * 3
    found = before(backup)
    assert contents(found, "default") == contents(found, ":db1") == {"k": "old"}


def test_replay_of_a_command_that_never_ran_has_no_later_writes(monkeypatch):
    backup, client = backed_up("SELECT 1", "SET k old")
    monkeypatch.setattr(_Recording, "_run_command", lambda _: None)
    Client(backup.cluster, 1, 1).send("FLUSHDB")
    assert [event.is_done for event in backup.cluster.events()] == [False]
    assert client("SET k later") == OK
    assert contents(before(backup), ":db1") == {"k": "old"}


@contextmanager
def delayed_flush(client, monkeypatch):
    """Record a FLUSHDB, and let it run after the block."""
    recorded = []
    with monkeypatch.context() as patch:
        patch.setattr(_Recording, "_run_command", lambda each: recorded.append(each) or None)
        client.send("FLUSHDB")
        assert client.cluster.events()
    yield
    recorded[0]._run_command()
    assert client.receive() == [OK]


def test_replay_rejects_a_flush_that_a_swap_has_sent_to_other_keys(monkeypatch):
    backup, client = backed_up("SELECT 2", "SET k 2", "SELECT 1", "SET k 1")
    with delayed_flush(client, monkeypatch):
        assert Client(backup.cluster)("SWAPDB 1 2") == OK
    with pytest.raises(BackupError, match="SWAPDB 1 2 overtook event 1"):
        before(backup, 0)


def test_replay_accepts_a_flush_that_a_migration_overtook_during_a_swap_of_other_databases(monkeypatch):
    backup, client = backed_up("SELECT 3", "SET k 3", "SELECT 2", "SET k 2", "SELECT 1", "SET k 1")
    cluster = backup.cluster
    with delayed_flush(client, monkeypatch), monkeypatch.context() as patch:
        patch.setattr(database_swaps, "finish", lambda *_, **__: None)
        Client(cluster).send("SWAPDB 2 3")
        cluster.run(100)
        assert Client(cluster)("KEYSPACE ALTER :db1 SHARDS 2") == OK
        cluster.run(1000)
        catalogue = cluster.hosts[1].metadata_group.catalogue
        assert catalogue.swap
        assert len(catalogue.shard_maps()[":db1"].groups) == 2
    assert contents(before(backup, 0), ":db1") == {"k": "1"}


def test_replay_stops_at_a_swap_and_restores_other_databases_to_its_time():
    backup, client = backed_up()
    for database in (0, 1, 2, 3):
        fill(client, database, database)
    assert client("SWAPDB 1 2") == OK
    backup.cluster.run(5)
    fill(client, "later", 0, 1, 2, 3)
    found = before(backup)
    assert not found.incomplete_groups
    assert not found.image.catalogue.databases
    for database, keyspace in enumerate(("default", ":db1", ":db2", ":db3")):
        assert contents(found, keyspace) == dict.fromkeys(KEYS, str(database))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_responding", [True, False])
@pytest.mark.parametrize(
    ("keyspace", "mode", "command"),
    [(":db1", "raft", "KEYSPACE DROP :db1 DELETE"), (":db1", "gossip", "FLUSHDB")],
)
def test_command_waits_for_the_backup_if_it_destroys_what_no_log_keeps(
    keyspace, mode, command, is_responding
):
    backup, client = backed_up(f"KEYSPACE CREATE {keyspace} REPLICATION {mode}")
    fill(client, "old", 1)
    client.send(command)
    if is_responding:
        backup.moment()
    assert client.receive() == [OK]
    backup.cluster.run(1500)
    found = before(backup)
    assert bool(found.incomplete_groups) != is_responding
    assert contents(found, keyspace) == (dict.fromkeys(KEYS, "old") if is_responding else {})


@pytest.mark.parametrize("command", ["FLUSHDB", "KEYSPACE DROP :db1 DELETE"])
@pytest.mark.parametrize("mode", ["gossip", "paxos"])
def test_command_waits_for_the_first_copy_of_a_new_leaderless_keyspace(mode, command):
    backup, client = backed_up()
    assert client(f"KEYSPACE CREATE :db1 REPLICATION {mode}") == OK
    fill(client, "old", 1)
    client.send(command)
    backup.moment()
    assert client.receive() == [OK]
    found = before(backup)
    assert not found.incomplete_groups
    assert contents(found, ":db1") == dict.fromkeys(KEYS, "old")


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["gossip", "quorum", "paxos"])
def test_leaderless_flush_that_the_backup_missed_leaves_only_its_own_keyspace_incomplete(mode):
    backup, client = backed_up(*(f"KEYSPACE CREATE :db{number} REPLICATION {mode}" for number in (1, 2)))
    fill(client, "saved", 1, 2)
    backup.moment()
    fill(client, "unsaved", 1)
    assert client("FLUSHDB") == OK
    found = before(backup)
    assert contents(found, ":db1") == contents(found, ":db2") == dict.fromkeys(KEYS, "saved")
    assert found.incomplete_groups == set(found.image.shard_maps[":db1"].groups)


@pytest.mark.slow
def test_leaderless_keyspace_whose_copy_was_behind_at_the_recovery_point_is_incomplete(monkeypatch):
    monkeypatch.setattr(capture, "PARTIAL_POINT_AFTER_S", 0)
    backup, client = backed_up("KEYSPACE CREATE :db1 REPLICATION quorum")
    fill(client, "saved", 1)
    backup.moment()
    fill(client, "unsaved", 1, 0)
    with monkeypatch.context() as patch:
        backup.ignore(patch, lambda _, request: isinstance(request, Changed))
        assert not backup.once()
    assert max(backup.archive.list_packs()).kind == PARTIAL
    assert client("FLUSHDB") == OK
    found = before(backup)
    assert contents(found, ":db1") == dict.fromkeys(KEYS, "saved")
    assert found.incomplete_groups == set(found.image.shard_maps[":db1"].groups)


@pytest.mark.slow
def test_shard_whose_copy_was_behind_after_the_flush_of_another_database_is_incomplete(monkeypatch):
    monkeypatch.setattr(capture, "PARTIAL_POINT_AFTER_S", 0)
    backup, client = backed_up("KEYSPACE CREATE :db1 REPLICAS 1 NODES 3", nodes=3)
    fill(client, "saved", 1)
    backup.moment()
    backup.unreached = {3}
    fill(client, "unsaved", 1, 0)
    assert client("FLUSHDB") == OK
    assert not backup.once()
    archive = backup.archive
    found = replay_before(archive, archive.list_packs(), backup.cluster.events()[0], MemoryEngine())
    assert contents(found, ":db1") == dict.fromkeys(KEYS, "saved")
    assert found.incomplete_groups == set(found.image.shard_maps[":db1"].groups)


@pytest.mark.parametrize("is_awaited", [True, False])
def test_recovery_point_that_overlaps_a_leaderless_flush_is_not_trusted(is_awaited, monkeypatch):
    backup, client = backed_up("KEYSPACE CREATE :db1 REPLICATION gossip")
    fill(client, "old", 1)
    recorder, edits = backup.cluster.hosts[1].recorder, []
    monkeypatch.setattr(recorder, "edit", lambda *args: edits.append(args))
    client.send("FLUSHDB")
    if is_awaited:
        backup.moment()
    while not edits:
        backup.cluster.run(100)
    monkeypatch.undo()

    def flush_after_the_barrier():
        if edits and backup.asked and isinstance(backup.asked[-1][1], ResumeWrites):
            recorder.edit(*edits.pop())
            assert client.receive() == [OK]

    backup.between = flush_after_the_barrier
    backup.moment()
    found = before(backup)
    assert bool(found.incomplete_groups) != is_awaited
    assert contents(found, ":db1") == (dict.fromkeys(KEYS, "old") if is_awaited else {})


def test_replay_has_the_flushed_keys_of_a_keyspace_that_was_dropped_with_keep():
    backup, client = backed_up("KEYSPACE CREATE x", "KEYSPACE DROP x KEEP")
    assert client.pipeline("SET x:1 old", "FLUSHDB", "SET x:1 later") == [OK] * 3
    found = before(backup)
    assert (found.incomplete_groups, contents(found, "x")) == (set(), {"x:1": "old"})


def test_backup_that_began_after_the_event_has_nothing_before_it():
    cluster = started(1, RecordingCluster)
    assert Client(cluster).pipeline("SET k v", "FLUSHALL") == [OK, OK]
    assert before(BackupHarness(cluster)) is None


def test_backup_that_ended_before_the_event_is_incomplete():
    backup, client = backed_up("SET k v")
    backup.cluster.run(10)
    assert client.pipeline("SET unsaved v", "FLUSHALL") == [OK, OK]
    found = replay_before(
        backup.archive, backup.archive.list_packs(), backup.cluster.events()[0], MemoryEngine()
    )
    assert (found.incomplete_groups, contents(found, "default")) == ({0}, {"k": "v"})
