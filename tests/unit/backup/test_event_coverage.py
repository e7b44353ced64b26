"""A replay to an event has all earlier writes of a keyspace, or its undo reports a gap."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.support.backed_up_events import KEYS, backed_up, before, contents, fill
from tests.support.backend_cluster import ENGINE
from tests.support.backup_cluster import BackupHarness
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.backup.before_event import SEARCH_MS, replay_before
from comity.backup.format import DATA, PackName
from comity.node.commands.backup import fetch as backup_fetch
from comity.node.dispatch.flushes import destructive
from comity.node.dispatch.flushes.destructive import _Recording
from comity.ops.restore import undo
from comity.store.engines.memory import MemoryEngine

pytestmark = pytest.mark.slow
OLD = dict.fromkeys(KEYS, "old")


def exact_databases(backup, *selected):
    """Return the databases that the undo of the last event reports no gap in, and check their keys."""
    found = before(backup)
    parts = undo.parts_of(found, backup.cluster.events()[-1], selected) if found else []
    exact = {part.database: contents(found, part.keyspace) for part in parts if not part.gap}
    assert exact == dict.fromkeys(exact, OLD)
    return set(exact)


@pytest.mark.parametrize(
    ("lost", "has_transaction", "exact"),
    [(1, False, {0, 2}), (2, False, {0, 1}), (1, True, {0}), (2, True, {0, 1})],
)
def test_gap_in_one_log_is_reported_for_each_database_that_it_holds_back(
    monkeypatch, lost, has_transaction, exact
):
    monkeypatch.setattr(backup_fetch, "oldest_index", lambda group: group.machine.applied)
    backup, client = backed_up("KEYSPACE CREATE :db1", "KEYSPACE CREATE :db2")
    if has_transaction:
        assert (
            client.pipeline("SELECT 1", "MULTI", "SET k0 1", "SELECT 2", "SET k0 2", "EXEC")[-1] == [OK] * 3
        )
    fill(client, "old", 0, 2, 1)
    assert client("FLUSHDB") == OK
    host = backup.cluster.hosts[1]
    host.context.backup_buffers.drop(host.metadata_group.catalogue.groups_of(f":db{lost}")[0].number)
    assert exact_databases(backup, 0, 1, 2) == exact


@pytest.mark.parametrize("mode", ["raft", "gossip"])
def test_flush_at_each_step_of_a_new_backup_is_exact_or_reported(mode):
    outcomes = []
    for steps in range(5):
        client = Client(started(1, RecordingCluster))
        assert client(f"KEYSPACE CREATE :db1 REPLICATION {mode}") == OK
        fill(client, "old", 1)
        backup = BackupHarness(client.cluster)
        taker = backup.taker
        for step in (taker.capture, taker.fetch_snapshot_piece, backup.once, backup.moment)[:steps]:
            step()
        assert client("FLUSHDB") == OK
        outcomes.append(exact_databases(backup))
    assert (outcomes[0], outcomes[-1]) == (set(), {1} if mode == "raft" else set())


def test_flush_that_waits_for_several_recovery_points_is_undone_with_the_writes_in_between():
    backup, client = backed_up("KEYSPACE CREATE :db1", "SELECT 1")
    with patch.object(_Recording, "_run_command", autospec=True) as held:
        client.send("FLUSHDB")
        for value in ("older", "old"):
            backup.moment()
            fill(Client(backup.cluster), value, 1)
    held.call_args.args[0]._run_command()
    assert client.receive() == [OK]
    assert exact_databases(backup) == {1}


def test_later_backup_is_not_used_however_wrong_its_clock_is():
    client = Client(started(1, RecordingCluster))
    assert client.pipeline("SET k v", "FLUSHALL") == [OK, OK]
    (event,), backup = client.cluster.events(), BackupHarness(client.cluster)
    for command in ("SET k later", "CONFIG SET maxmemory 1gb"):  # The second logs the event again.
        assert client(command) == OK
        backup.moment()
        listing = {PackName("aborted", 1, 0, 0, DATA): 0, **backup.archive.list_packs()}
        for skew_ms in (-2 * SEARCH_MS, 0, SEARCH_MS // 2, 2 * SEARCH_MS):
            skewed = replace(event, at_ms=event.at_ms + skew_ms)
            assert replay_before(backup.archive, listing, skewed, MemoryEngine()) is None


def test_undo_leaves_out_the_keyspaces_that_the_backup_has_no_copy_of():
    backup, client = backed_up(f"KEYSPACE CREATE :db1 {ENGINE}")
    assert client("KEYSPACE CREATE :db2 REPLICATION gossip") == OK
    fill(client, "old", 0, 1, 2)
    assert client("FLUSHALL") == OK
    outdated, event = backup.archive.list_packs(), backup.cluster.events()[-1]
    for found in (replay_before(backup.archive, outdated, event, MemoryEngine()), before(backup)):
        parts = {part.keyspace: part for part in undo.parts_of(found, event, ())}
        assert [(part.database, part.is_in_backup) for part in parts.values()] == [
            (0, True),
            (1, False),
            (2, False),
        ]
        assert "external backend" in parts[":db1"].gap
        assert "no copy of it" in parts[":db2"].gap


@pytest.mark.parametrize(
    ("flaw", "gap"),
    [
        ({}, ""),
        ({"cut_off": (2,)}, "could not reach"),
        ({"exact": False}, "may lack"),
        ({"base": None}, "no copy"),
    ],
)
def test_flaw_in_the_copy_of_a_leaderless_database_is_reported(flaw, gap):
    backup, client = backed_up("KEYSPACE CREATE :db1 REPLICATION gossip")
    store = backup.taker.packer.end_with_recovery_point

    def store_flawed(point, *rest):
        groups = {number: replace(each, **flaw) if number else each for number, each in point.groups.items()}
        store(replace(point, groups=groups), *rest)

    with patch.object(backup.taker.packer, "end_with_recovery_point", store_flawed):
        assert backup.once()
    assert client.pipeline("SET k v", "FLUSHDB") == [OK, OK]
    found, event = before(backup), backup.cluster.events()[-1]
    (part,) = undo.parts_of(found, event, [1])
    assert gap in part.gap
    assert part.is_restored == (not flaw)
    notes = " ".join(undo._notes(found, replace(event, is_done=False), [part]))
    assert "outcome of this command is unknown" in notes
    assert ("database 1 is leaderless" in notes) == part.is_in_backup


@pytest.mark.parametrize("commands", ["FLUSHDB", "FLUSHALL", "MULTI;FLUSHDB;EXEC", "SWAPDB 1 2"])
def test_marker_that_follows_the_effect_does_not_let_the_undo_pass_it(commands):
    backup, client = backed_up("KEYSPACE CREATE :db1 SHARDS 2", "KEYSPACE CREATE :db2")
    fill(client, "old", 0, 2, 1)
    with patch.object(destructive, "submit_or_fail") as delayed:
        assert client.pipeline(*commands.split(";"))[-1] in (OK, [OK])
    fill(client, "new", 1)
    assert delayed.called
    for call in delayed.call_args_list:
        destructive.submit_or_fail(*call.args)
    assert 1 in exact_databases(backup)


def test_dead_backup_and_constant_flushes_do_not_keep_a_migration_from_ending():
    backup, client = backed_up("KEYSPACE CREATE :db1", "KEYSPACE CREATE :db2")
    metadata = backup.cluster.hosts[1].metadata_group
    fill(client, "old", 1)
    assert client.pipeline("FLUSHDB", "KEYSPACE ALTER :db1 SHARDS 2") == [OK, OK]
    is_migrating = []
    for _ in range(8):
        fill(client, "new", 2)
        assert client("FLUSHDB") == OK
        backup.cluster.run(1000)
        is_migrating.append(bool(metadata.catalogue.migrations))
    assert (is_migrating[1], is_migrating[-1]) == (True, False)
