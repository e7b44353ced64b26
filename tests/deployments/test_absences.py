"""Replicas and backups that were away continue from the log where it reaches, and restores stay right."""

import time

import pytest
from tests.deployments.absences import (
    BACKUP,
    DAMAGE,
    FLUSH,
    LONG_S,
    MODES,
    REPLICA,
    ROTATION,
    Absences,
    KeptTooLong,
    NeedlessCopy,
    Round,
    WrongRestore,
    random_rounds,
)
from tests.deployments.disks import SHORTAGES, TIGHT, NeedlessRefusal
from tests.deployments.small_cluster import BOUNDS, HOSTS

from comity.backup.log_copy import EMPTY_LOG_POSITION, LogCopy
from comity.node.groups import segment_retention
from comity.node.storage.kept_segments import KeptSegments
from comity.server.driver import AsyncioDriver

pytestmark = pytest.mark.slow


@pytest.mark.ci_cases("default", "chain")
@pytest.mark.parametrize("seed", range(len(MODES)), ids=MODES)
def test_shard_is_copied_only_after_an_absence_beyond_the_log(seed, tmp_path, monkeypatch):
    rounds = Round(flood=2), Round(incidents=(ROTATION,), wait_s=LONG_S)
    counts = Absences(tmp_path, seed, monkeypatch).run(*rounds)
    assert counts["short absences, with a snapshot"] == counts["long absences, from the log"] == 1
    assert counts["restarts of the backup, from the log"] == 1
    assert counts["absences beyond the live WAL"] == 2
    assert counts["files kept across a rotation"]
    assert counts["expired files"]


def test_flush_while_the_backup_is_away_can_be_undone(tmp_path, monkeypatch):
    counts = Absences(tmp_path, 0, monkeypatch).run(Round(incidents=(FLUSH,)))
    assert counts["absences beyond the live WAL"] == counts["restores to before a flush"] == 1
    assert counts["changes of leader during absences"]


def test_backup_continues_although_the_last_write_that_it_copied_has_expired(tmp_path, monkeypatch):
    counts = Absences(tmp_path, 0, monkeypatch).run(Round(away=(BACKUP,), quiet=True))
    assert counts["restarts of the backup, from the log"] == 1


def test_damaged_kept_files_lead_to_snapshots(tmp_path, monkeypatch):
    counts = Absences(tmp_path, 2, monkeypatch).run(Round(incidents=(DAMAGE,)))
    assert counts["snapshots after an incident"] == 2


def test_kept_files_give_way_before_a_write_is_refused(tmp_path, monkeypatch):
    counts = Absences(tmp_path, 3, monkeypatch).run(Round(incidents=SHORTAGES))
    assert all(counts[f"files deleted from a {each} disk"] for each in SHORTAGES)


def test_backup_looks_beyond_the_first_node_that_answers_after_all_have_restarted(tmp_path, monkeypatch):
    class SnapshotBeforeRestart(Absences):
        def _round(self, plan):
            cluster = self.cluster
            cluster.stop(1)
            self._flood(plan.flood)
            self._check_backup("checks after the flood")
            self._flood(0.2)
            cluster.start(1)
            cluster.converge()
            assert cluster.installs[1]
            self._restart_all()
            cluster.network.hidden = {HOSTS[2], HOSTS[3]}
            for _ in range(4):
                self._step_backup()
                time.sleep(0.3)
            cluster.network.hidden = set()
            self._check_backup("checks after the restart")

    SnapshotBeforeRestart(tmp_path, MODES.index("primary-backup"), monkeypatch).run(Round(flood=2))


def test_backup_that_resumes_across_a_gap_is_caught(tmp_path, monkeypatch):
    restart = LogCopy._restart_from_snapshot

    def skip_the_gap(copy):
        if copy.position == EMPTY_LOG_POSITION:
            restart(copy)
        else:
            copy.position, copy.sources = copy._highest_applied, list(copy._replicas)

    monkeypatch.setattr(LogCopy, "_restart_from_snapshot", skip_the_gap)
    with pytest.raises(WrongRestore):
        Absences(tmp_path, 0, monkeypatch).run(Round(flood=2))


def test_node_that_keeps_no_log_is_caught(tmp_path, monkeypatch):
    monkeypatch.setitem(BOUNDS, "backlog_bytes", 1)
    with pytest.raises(NeedlessCopy):
        Absences(tmp_path, 0, monkeypatch).run(Round())


@pytest.mark.parametrize("reader", [REPLICA, pytest.param(BACKUP, marks=pytest.mark.soak)])
def test_node_that_ignores_an_absence_is_caught(reader, tmp_path, monkeypatch):
    monkeypatch.setattr(segment_retention.Readers, "are_behind", property(lambda self: not self.are_known))
    with pytest.raises(NeedlessCopy):
        Absences(tmp_path, 0, monkeypatch).run(Round(away=(reader,), wait_s=LONG_S))


def test_node_that_keeps_files_on_a_full_disk_is_caught(tmp_path, monkeypatch):
    monkeypatch.setattr(AsyncioDriver, "_give_way", lambda _: False)
    with pytest.raises(NeedlessRefusal):
        Absences(tmp_path, 0, monkeypatch).run(Round(incidents=(TIGHT,)))


def test_node_whose_files_never_expire_is_caught(tmp_path, monkeypatch):
    monkeypatch.setattr(KeptSegments, "excess", lambda _: [])
    with pytest.raises(KeptTooLong):
        Absences(tmp_path, 0, monkeypatch).run()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(200))
def test_random_absences_cause_no_needless_copy_or_wrong_restore(seed, tmp_path, monkeypatch):
    Absences(tmp_path, seed, monkeypatch).run(*random_rounds(seed))
