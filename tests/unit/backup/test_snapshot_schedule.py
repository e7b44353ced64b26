"""A backup takes snapshots when they are worthwhile, whether or not it is restarted."""

import random

import pytest
from tests.support.backup_timeline import DAY_S, DEFAULT_PLAN, HOUR_S, START_MS, WEEK_S, Timeline, set_payload

from comity.backup import snapshot_schedule
from comity.backup.archive import restorable_points
from comity.backup.format import DATA, KeyedValues, Pack, PackName
from comity.backup.runtime import Files
from comity.backup.snapshot_schedule import SnapshotSchedule
from comity.store.payloads.batches import encode_batch, encode_proposal

NOISE = random.Random(1).randbytes(100_000)
WRITE = set_payload(b"key")


@pytest.fixture
def unsynced(monkeypatch):
    monkeypatch.setattr(Files, "replace", Files.write)


def restart(backup, path, interval_s=0):
    sizes = backup.archive.list_packs()
    backup.schedule = SnapshotSchedule(interval_s, WEEK_S, backup.now_s, path)
    backup.schedule.resume(sizes, max(restorable_points(sizes)), backup.now_s, backup.now_ms)


def hours_until_snapshot(payload, between=lambda backup: None, interval_s=0):
    backup = Timeline(DEFAULT_PLAN._replace(snapshot_s=interval_s), NOISE)
    backup.housekeeper.interval_s = DAY_S
    while backup.snapshots == 1 and backup.now_s <= WEEK_S:
        backup.run(HOUR_S, payload, HOUR_S)
        between(backup)
    return backup.now_s // HOUR_S


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("spool", ["no restart", "kept", "lost", "corrupt"])
@pytest.mark.parametrize(
    ("size", "interval_s", "hours"),
    [(0, 0, 168), (1, 0, 84), (10_000, 0, 11), (30_000, 0, 6), (1, 3 * HOUR_S, 3), (90_000, DAY_S, 24)],
)
@pytest.mark.usefixtures("unsynced")
def test_time_of_snapshot_follows_the_log_across_restarts(tmp_path, spool, size, interval_s, hours):
    def between(backup):
        if spool != "no restart" and backup.now_s // HOUR_S in (2, 4, 8, 40):
            if spool == "corrupt":
                (tmp_path / "cost").write_text("{")
            restart(backup, None if spool == "lost" else tmp_path / "cost", interval_s)

    found = hours_until_snapshot(set_payload(NOISE[:size]) if size else None, between, interval_s)
    assert hours <= found <= hours + 1  # The first recovery point dates the snapshot.


@pytest.mark.slow
def test_many_small_commands_bring_a_snapshot_sooner_than_their_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_schedule, "MIN_REPLAY_S", 0.02)
    many = encode_proposal(START_MS, [encode_batch(1, 1, 1, 0, 2, [[b"INCR", b"n"]] * 100)])
    assert hours_until_snapshot(many, lambda backup: restart(backup, tmp_path / "cost")) < 12
    assert hours_until_snapshot(set_payload(bytes(len(many)))) > 60


def test_huge_log_brings_one_early_snapshot_however_long_that_takes(monkeypatch):
    monkeypatch.setattr(snapshot_schedule, "EARLY_LOG_BYTES", 0)
    backup = Timeline(data=NOISE)
    backup.run(1, WRITE)
    due = []
    for second in range(1, 20):
        values = KeyedValues(1, {b"key": [[b"SET", b"key", NOISE]]})
        backup.schedule.note(PackName("run", 1 + second, 0, 0, DATA), Pack(1, [values], None))
        if backup.schedule.take_if_due(second, changed=True):
            due.append(second)
    assert due == [4]


@pytest.mark.slow
@pytest.mark.parametrize("payload", [None, WRITE], ids=["idle", "quiet"])
def test_target_stays_bounded_and_keeps_the_recovery_window(payload, monkeypatch):
    # Points that are four hours apart stand for those of every second, so they have no pause between them.
    monkeypatch.setattr("comity.backup.point_ages.RECOVERY_POINT_GAP_MS", 4000 * HOUR_S)
    backup = Timeline(data=NOISE)
    backup.run(WEEK_S + DAY_S, payload, 4 * HOUR_S)
    for _ in range(30):
        backup.run(DAY_S, payload, 4 * HOUR_S)
        oldest_ms = min(name.at_ms for name in restorable_points(backup.archive.list_packs()))
        assert 1 <= (backup.now_ms - oldest_ms) / 1000 / WEEK_S <= (1.5 if payload else 2)
        assert sum(map(len, backup.target.objects.values())) < 4.5 * len(NOISE)
        assert len(backup.target.objects) < 50
