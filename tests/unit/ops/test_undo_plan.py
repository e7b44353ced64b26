"""What a restore in place covers, and what it tells the operator."""

from unittest.mock import Mock

import pytest
import redis
from msgspec.structs import replace
from tests.support.backed_up_events import backed_up, before, fill
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.backup.before_event import replay_before
from comity.backup.errors import BackupError
from comity.node.runtime.messages.backup import Progress
from comity.ops.errors import CommandError
from comity.ops.restore import events, live_target, undo
from comity.ops.restore.undo_settings import memory_limit
from comity.store.engines.memory import MemoryEngine


def test_keyspace_that_an_outdated_backup_knows_as_dropped_is_not_left_out():
    backup, client = backed_up("KEYSPACE CREATE x", "KEYSPACE DROP x KEEP")
    for each in ("KEYSPACE CREATE x", "SET x:1 v", "KEYSPACE DROP x DELETE"):
        assert client(each) == OK
    event = backup.cluster.events()[-1]
    found = replay_before(backup.archive, backup.archive.list_packs(), event, MemoryEngine())
    (part,) = undo.parts_of(found, event, ())
    assert (part.label, part.is_restored) == ("keyspace x", False)


def test_preview_of_a_swap_names_the_command_that_keeps_later_writes():
    backup, client = backed_up()
    fill(client, "v", 2)
    assert client("SWAPDB 2 0") == OK
    found, event = before(backup), backup.cluster.events()[-1]
    (note,) = undo._notes(found, event, undo.parts_of(found, event, ()))
    assert "run SWAPDB 0 2 again" in note


def test_preview_points_out_the_flushes_of_the_same_data_just_before():
    cluster = started(1, RecordingCluster)
    for database in (0, 0, 1, 0, 0, 0):
        assert Client(cluster, 1, database).pipeline("SET k v", "FLUSHDB") == [OK, OK]
    old, *recent = cluster.events()
    recorded = [replace(old, at_ms=old.at_ms - 3_600_000), *recent]
    (note,) = events.earlier_flush_notes(recorded, recorded[4])
    assert "events 2, 4 flushed" in note
    assert "undo event 2 " in note
    assert not any(events.earlier_flush_notes(recorded, each) for each in recorded[:3])


@pytest.mark.parametrize(
    ("newest_ms", "waited_s"), [(None, 0), (undo.UPLOAD_MARGIN_MS + 1, 0), (0, undo.CATCH_UP_TIMEOUT_S)]
)
def test_undo_waits_only_for_a_backup_that_is_behind_and_not_for_ever(monkeypatch, newest_ms, waited_s):
    pauses, progress = [], None if newest_ms is None else Progress(newest_ms=newest_ms)
    monkeypatch.setattr(undo, "time", Mock(monotonic=lambda: sum(pauses), sleep=pauses.append))
    monkeypatch.setattr(undo, "backup_progress", Mock(side_effect=[progress] * 1000))
    undo._await_upload("", Mock(at_ms=0))
    assert sum(pauses) == pytest.approx(waited_s, abs=0.5)


def test_wait_for_a_keyspace_that_stays_half_created_ends(monkeypatch):
    monkeypatch.setattr(live_target, "KEYSPACE_TIMEOUT_S", -1)
    monkeypatch.setattr(live_target, "keyspace_states", Mock(side_effect=[{"k": "creating"}]))
    with pytest.raises(BackupError, match="still creating"):
        live_target.await_keyspace("", "k")


def test_rejected_listing_of_events_keeps_its_reason(monkeypatch):
    monkeypatch.setattr(events, "execute", Mock(side_effect=CommandError("NOPERM", 2)))
    for target in (None, Mock(call=lambda *_: redis.ResponseError("NOPERM"))):
        with pytest.raises((CommandError, redis.ResponseError), match="NOPERM"):
            events.recorded_events("", target)


@pytest.mark.parametrize(("policy", "limit"), [("allkeys-lru", 1000), ("noeviction", 0)])
def test_leaderless_keys_must_fit_the_memory_limit_only_if_they_would_be_evicted(policy, limit):
    assert memory_limit({"maxmemory": "1000", "maxmemory-policy": policy}, ":db1", has_log=False) == limit
