"""A background task that keeps failing is a problem until it recovers."""

import re

import pytest
from tests.support.memory_client import started
from tests.support.verdicts import dashboard_verdict, reports_of

from comity.node.runtime.alert_rules import RULES
from comity.node.status.verdict import HEALTHY, judge
from comity.observe.background_tasks import BACKEND_CLEANUP, BACKGROUND_TASKS, FailingTasks
from comity.observe.log import level_of
from comity.observe.messages import MESSAGES
from comity.observe.metrics import render
from comity.units import SECOND_NS

EVENTS_BY_ALERT = {
    "node-away": ("member dead", "node failed", "peer lost", "peer silent"),
    "node-unlinked": ("link failed", "peer cannot be reached", "peer link refused", "peer refused the link"),
    "node-not-ready": (
        *("audit log cannot be written", "node failed, and goes on with chartered keyspaces only"),
        *("repair needed", "repair started"),
    ),
    "keyspace-unavailable": (
        *("disk full, reserve in use", "journal write failed", "state engine failed", "engine failed"),
        *("state engine cannot write, and is tried until it can", "keyspace failed to start"),
        *("keyspace has no leader", "quorum lost", "raft.no_quorum", "waiting clients interrupted"),
        "clients closed: the node is cut off",
        "nothing heard of the control group: nobody's rights are honoured",
    ),
    "disk-stalled": ("disk stalled",),
    "clocks-differ": ("the clock of a peer is far ahead",),
    "promise-broken": ("promise broken",),
    "repair-waiting": ("repair waits",),
}
IN_THE_VERDICT_WITHOUT_ALERT = (
    *("keyspace of the settings failed", "move given up", "replicas differ", "scrub found damage"),
    "old copy accepted",
    "insecure: whoever reaches a port of this node may do everything, unless there are users",
)
ABOUT_NO_TASK = (
    # A request, a message or a peer
    *("admin request failed", "command failed", "client closed: it does not take its answers"),
    *("library cannot be loaded", "export is incomplete", "backend has other keys"),
    *("a replica has voted twice", "peer message refused", "gray failure", "messages missed"),
    # The start
    *("no audit log", "protocol failed to load", "tracing option ignored", "waiting for the backend"),
    *("messages need transactions", "quota is unknown", "expect-data is missing"),
    "waiting to raise the data format",
    # Work that continues with a slower method
    "expiry index is unusable",
    # Work that is done
    *("backend went back", "file restored", "siblings dropped", "torn end of the log cut"),
    "kept log is unreadable",  # The segment is given up, and a snapshot replaces it.
    "replica outdated",  # The controller removes it, and it catches up as a joining replica.
)


def test_every_event_about_a_failure_is_accounted_for():
    failures = {
        event
        for event, text in MESSAGES.items()
        if level_of(event) != "info" or re.search("(?i)cannot|could not|unable|fail|retry|repeated", text)
    }
    known = {task.failure_event for task in BACKGROUND_TASKS}
    known = known.union(IN_THE_VERDICT_WITHOUT_ALERT, ABOUT_NO_TASK, *EVENTS_BY_ALERT.values())
    assert failures == known, "add a BackgroundTask if the failure can last"
    assert EVENTS_BY_ALERT.keys() <= {rule.name for rule in RULES}
    assert {task.recovery_event for task in BACKGROUND_TASKS} <= {"", *MESSAGES}


@pytest.mark.parametrize("task", BACKGROUND_TASKS, ids=lambda task: task.name)
def test_task_is_reported_once_its_failure_lasts_and_until_it_recovers(task):
    tasks, fields = FailingTasks(), {"error": "broken", "command": "bgsave", "rule": "any"}
    for now_s in 0, 5, 10:
        tasks.on_event(task.failure_event, fields, now_s * SECOND_NS)
        assert ("broken" in tasks.report(now_s * SECOND_NS).get(task.name, "")) == (now_s == 10)
    if task.recovery_event:
        tasks.on_event(task.recovery_event, fields, 10 * SECOND_NS)
    elif not task.quiet_s:
        tasks.end(task)
    assert tasks.report((10 + task.quiet_s) * SECOND_NS) == {}
    tasks.on_event(task.failure_event, fields, 200 * SECOND_NS)
    assert bool(tasks.report(220 * SECOND_NS)) == task.is_logged_once


@pytest.mark.slow
def test_failing_tasks_reach_verdict_dashboard_metrics_and_alerts():
    cluster = started()
    host, expected = cluster.hosts[3], ["task-failing node 3", "cleanup-failing node 3"]
    host.context.log_event("the cluster's key cannot be kept", error="read-only")
    for wait_ms in 10_000, 30_000:
        host.context.log_event(BACKEND_CLEANUP.failure_event, reason="read-only")
        cluster.run(wait_ms)
    for verdict in judge(reports_of(cluster)), dashboard_verdict(cluster, 2):
        assert [f"{each.name} {each.subject}" for each in verdict.problems] == expected
        assert all(each.level == "problem" and "read-only" in each.text for each in verdict.problems)
    assert {each["name"] for each in host.cluster_status.to_json()["alerts"]} == set(expected)
    assert 'comity_task_failing{task="cluster-key"} 1' in render(host)
    assert host.health()[0]
    host.context.log_event("the cluster's key is known")
    cluster.run(70_000)
    assert judge(reports_of(cluster)).state == HEALTHY
