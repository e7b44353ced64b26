"""Replicas and backups that were away continue from the log where it reaches, and restores stay right."""

from random import Random

import pytest
from tests.deployments.absences import MODES, Absences, NeedlessCopy, WrongRestore
from tests.deployments.small_cluster import BOUNDS

from comity.backup.log_copy import EMPTY_LOG_POSITION, LogCopy

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(len(MODES)), ids=MODES)
def test_shard_is_copied_only_after_an_absence_beyond_the_log(seed, tmp_path, monkeypatch):
    counts = Absences(tmp_path, seed, monkeypatch).run([2, 0])
    assert counts["long absences, with a snapshot"] + counts["short absences, with a snapshot"] == 1
    assert counts["restarts of the backup, from the log"] >= 1


def test_backup_looks_beyond_the_first_node_that_answers_after_all_have_restarted(tmp_path, monkeypatch):
    """In this seed, that node has just installed a snapshot."""
    Absences(tmp_path, 27, monkeypatch).run([1])


def test_backup_that_resumes_across_a_gap_is_caught(tmp_path, monkeypatch):
    restart = LogCopy._restart_from_snapshot

    def skip_the_gap(copy):
        if copy.position == EMPTY_LOG_POSITION:
            restart(copy)
        else:
            copy.position, copy.sources = copy._highest_applied, list(copy._replicas)

    monkeypatch.setattr(LogCopy, "_restart_from_snapshot", skip_the_gap)
    with pytest.raises(WrongRestore):
        Absences(tmp_path, 0, monkeypatch).run([2])


def test_node_that_keeps_no_log_is_caught(tmp_path, monkeypatch):
    monkeypatch.setitem(BOUNDS, "backlog_bytes", 1)
    with pytest.raises(NeedlessCopy):
        Absences(tmp_path, 0, monkeypatch).run([0])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(200))
def test_random_absences_cause_no_needless_copy_or_wrong_restore(seed, tmp_path, monkeypatch):
    Absences(tmp_path, seed, monkeypatch).run(Random(seed).choices((0, 0, 0, 1, 2), k=1 if seed % 3 else 2))
