"""A backup that should be running and is not is a problem in the verdict, the doctor and the metrics."""

import re

import pytest
from tests.support.memory_client import started
from tests.support.memory_cluster import Cluster
from tests.support.verdicts import reports_of

from comity.node.assemble import DriverHooks
from comity.node.runtime.alert_rules import MAX_BACKUP_AGE_S
from comity.node.status.verdict import judge
from comity.observe.metrics import render
from comity.ops.doctor.cluster import check_verdict

pytestmark = pytest.mark.slow
TOO_LONG_MS = 1000 * (MAX_BACKUP_AGE_S + 1)
FINE, MISSING = ("healthy", "ok", False), ("degraded", "problem", True)


class Expecting(Cluster):
    def hooks(self, node):
        return DriverHooks(expects_backup=lambda: True)


def seen(cluster):
    """Return the cluster's state, the doctor's level for the backup, and whether the metric is too high."""
    reports = reports_of(cluster)
    (level,) = [each.level for each in check_verdict(reports) if each.subject == "backup"]
    age_s = re.search(r"^comity_backup_age_seconds\S* (.*)", render(cluster.hosts[1]), re.MULTILINE)[1]
    return judge(reports).state, level, float(age_s) > MAX_BACKUP_AGE_S


def set_run(cluster, run):
    assert cluster.call(1, ("CONFIG", "SET", "comity-backup-run", run), within_ms=500) == b"+OK\r\n"


def restart(cluster):
    cluster.kill(1)
    cluster.start(1)
    cluster.run(1000)


@pytest.mark.parametrize("has_started", [False, True])
def test_absent_backup_is_a_problem_across_restarts_until_it_is_retired(has_started):
    cluster = started(1, Cluster if has_started else Expecting)
    if has_started:
        set_run(cluster, "first")
    for _ in range(2):
        assert seen(cluster)[1] != "ok"
        cluster.run(TOO_LONG_MS)
        assert seen(cluster) == MISSING
        restart(cluster)
    assert cluster.call(1, ("COMITY.BACKUP", "MISSING")) == b":%d\r\n" % (not has_started)
    set_run(cluster, "")
    restart(cluster)
    cluster.run(TOO_LONG_MS)
    assert seen(cluster) == FINE


def test_cluster_that_expects_no_backup_is_healthy_without_one():
    cluster = started(1)
    cluster.run(TOO_LONG_MS)
    assert seen(cluster) == FINE


def test_restarted_node_does_not_hide_an_old_recovery_point():
    reports = reports_of(started())
    for each in reports:
        backup = {"age_ms": 5} if each.node == 1 else {"newest_ms": 1, "age_ms": TOO_LONG_MS}
        each.cluster["nodes"][each.node - 1]["sight"]["backup"] = backup
    assert "backup-old" in {each.name for each in judge(reports).problems}
