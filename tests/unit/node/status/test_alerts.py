"""Alert rules fire on the right conditions, and each alert is sent once, also across leader changes."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.runtime.alert_rules import RULES, AlertInput
from comity.node.runtime.messages.core import GroupSample, HotKey, NodeSample, Verdict
from comity.node.runtime.metrics import BUCKETS_NS

EMPTY_HISTOGRAM = (0,) * (len(BUCKETS_NS) + 2)
LEADER_GROUP = GroupSample(0, "leader")
HEALTHY = NodeSample(
    node=1,
    version="1",
    incarnation=1,
    at_ms=0,
    uptime_s=1,
    ready=True,
    health="ready",
    clients=0,
    linked=(),
    resent=0,
    spent_ns=0,
    memory_bytes=1,
    disk_bytes=100 << 30,
    disk_free_bytes=50 << 30,
    certificate_ends_s=0,
    errors={},
    latency={},
    sync=EMPTY_HISTOGRAM,
    groups=(LEADER_GROUP, GroupSample(7, "leader")),
    slow=(),
    events=(),
)
SLOW = (0, *(0 for _ in BUCKETS_NS), 50)
BROKEN = Verdict(
    "orders", "linearizable", holds=False, operations=1, since_s=0, at_s=999_000, history="x.jsonl"
)


def found(now: NodeSample, before: NodeSample = HEALTHY, **others: Any) -> set[str]:
    """Return the name and subject of each alert that fires for two statuses taken 10 s apart."""
    given: dict[str, Any] = {
        "members": (1,),
        "statuses": {1: now},
        "previous": {1: before},
        "ahead_ms": {1: 0},
    }
    rest = {
        "elapsed_s": {1: 10.0},
        "wall_s": 1e6,
        "names": {0: "default", 7: "orders"},
        "commands_waiting": 1000,
    }
    inputs = AlertInput(**{**given, **rest, **others})
    return {f"{rule.name} {subject}" for rule in RULES for subject in rule.find(inputs)}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, set()),
        ({"ready": False, "health": "starting"}, {"node-not-ready node 1"}),
        ({"sync": SLOW}, {"slow-disk node 1"}),
        ({"sync": (0, *(50 * (edge == 102_400_000) for edge in BUCKETS_NS), 0)}, set()),
        ({"sync": (0, *(50 * (edge == 500_000_000) for edge in BUCKETS_NS), 0)}, {"slow-disk node 1"}),
        ({"disk_free_bytes": 1 << 30}, {"disk-full-soon node 1"}),
        ({"certificate_ends_s": 1_000_000 + 3600}, {"certificate-ends node 1"}),
        ({"certificate_ends_s": 999_999}, {"certificate-ends node 1"}),
        ({"certificate_ends_s": 10_000_000}, set()),
        ({"verdicts": (BROKEN,)}, {"promise-broken keyspace orders"}),
        ({"groups": (LEADER_GROUP,)}, {"keyspace-unserved keyspace orders"}),
        ({"resent": 100}, {"messages-lost node 1"}),
        (
            {"groups": (LEADER_GROUP, GroupSample(7, "leader", waiting=900))},
            {"queue-full-soon keyspace orders"},
        ),
        (
            {"groups": (LEADER_GROUP, GroupSample(7, "follower", trouble="no leader"))},
            {"keyspace-unserved keyspace orders"},
        ),
        (
            {
                "groups": (GroupSample(0, "leader"), GroupSample(7, "leader", commands=9000)),
                "spent_ns": 10**10,
            },
            {"hot-shard keyspace orders"},
        ),
        ({"spent_ns": 10**10}, set()),
        ({"keys": (HotKey("a", 0.4),), "spent_ns": 4 * 10**9, "lacked_ns": 6 * 10**9}, {"hot-key node 1"}),
        ({"keys": (HotKey("a", 0.4),), "spent_ns": 4 * 10**9}, set()),
    ],
)
def test_each_rule_fires_only_on_its_condition(changes: dict[str, Any], expected: set[str]) -> None:
    assert found(msgspec.structs.replace(HEALTHY, **changes)) == expected


def test_missing_node_and_clock_skew_fire_alerts() -> None:
    assert found(HEALTHY, members=(1, 2), ahead_ms={1: -3000}) == {"node-away node 2", "clocks-differ node 1"}


def test_counters_from_before_a_restart_are_ignored() -> None:
    before = msgspec.structs.replace(HEALTHY, incarnation=0, sync=SLOW, resent=10_000, spent_ns=10**12)
    assert found(HEALTHY, before) == set()


@pytest.fixture
def alerting(request: pytest.FixtureRequest) -> tuple[Cluster, list[dict[str, Any]]]:
    """Return a cluster with alerting enabled, and the list of notifications that it delivers.

    The fixture's parameter is the number of delivery attempts that fail first.
    """
    failures = getattr(request, "param", 0)
    attempts: list[bytes] = []
    cluster, notifications = Cluster(), []

    def notify(addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        assert addresses == "https://alerts.example/hook"
        attempts.append(message)
        if len(attempts) > failures:
            notifications.append(json.loads(message))
        done(len(attempts) > failures)

    cluster.elect()
    for host in cluster.hosts.values():
        host.alerts._outbox.send = notify
        host.alerts.start()
    cluster.call(1, ("CONFIG", "SET", "comity-alert-to", "https://alerts.example/hook"), within_ms=2000)
    return cluster, notifications


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("alerting", [0, 3], indirect=True)
def test_node_down_alert_is_sent_once_and_resolved_once(alerting: tuple[Cluster, list[Any]]) -> None:
    cluster, notifications = alerting
    away = next(node for node in (1, 2, 3) if node != cluster.elect())
    cluster.kill(away)
    run_until(cluster.run, lambda: bool(notifications), within_ms=60_000)
    assert (notifications[0]["alert"], notifications[0]["subject"], notifications[0]["firing"]) == (
        "node-away",
        f"node {away}",
        True,
    )
    cluster.run(20_000)
    assert len(notifications) == 1
    cluster.start(away)
    run_until(cluster.run, lambda: len(notifications) > 1)
    assert (notifications[1]["alert"], notifications[1]["firing"]) == ("node-away", False)
    cluster.run(40_000)
    assert len(notifications) == 2
    assert cluster.hosts[away].metadata_group.catalogue.alerts == {}


@pytest.mark.slow
def test_undelivered_alert_is_retried_until_its_resolution_replaces_it(alerting) -> None:
    cluster, _ = alerting
    leader, attempts = cluster.elect(), []

    def refuse(_addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        attempts.append(json.loads(message)["firing"])
        done(attempts.count(False) == 3)

    cluster.hosts[leader].alerts._outbox.send = refuse
    cluster.kill(away := leader % 3 + 1)
    run_until(cluster.run, lambda: len(attempts) > 2, within_ms=90_000)
    assert not any(each.notified for each in cluster.hosts[leader].metadata_group.catalogue.alerts.values())
    cluster.start(away)
    run_until(cluster.run, lambda: False in attempts, within_ms=90_000)
    cluster.run(30_000)
    assert attempts[attempts.index(False) :] == [False] * 3


@pytest.mark.slow
def test_new_leader_does_not_resend_an_alert(alerting: tuple[Cluster, list[Any]]) -> None:
    cluster, notifications = alerting
    leader = cluster.elect()
    now_s = cluster.wall_ms // 1000
    verdict = {"keyspace": "default", "level": "linearizable", "holds": False, "operations": 1, "since_s": 0}
    other = next(node for node in (1, 2, 3) if node != leader)
    cluster.call(other, ("COMITY.VERDICT", json.dumps({**verdict, "at_s": now_s, "history": "x.jsonl"})))
    run_until(cluster.run, lambda: bool(notifications), within_ms=40_000)
    cluster.run(1000)
    cluster.kill(leader)
    cluster.run(60_000)
    assert [each["alert"] for each in notifications] == ["promise-broken", "node-away"]


def test_node_sends_its_own_alert_when_the_metadata_group_has_no_leader(
    alerting: tuple[Cluster, list[Any]],
) -> None:
    cluster, notifications = alerting
    for node in [node for node in (1, 2, 3) if node != cluster.elect()]:
        cluster.kill(node)
    run_until(cluster.run, lambda: bool(notifications), within_ms=60_000)
    cluster.run(60_000)
    assert [each["alert"] for each in notifications] == ["keyspace-unavailable", "no-control-group"]


@pytest.mark.slow
def test_silenced_alert_is_not_sent(alerting: tuple[Cluster, list[Any]]) -> None:
    cluster, notifications = alerting
    cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", "node-away hot-shard"), within_ms=2000)
    cluster.kill(next(node for node in (1, 2, 3) if node != cluster.elect()))
    cluster.run(60_000)
    assert notifications == []


@pytest.mark.parametrize("address", ["ftp://example.org", "smtp://mail.example.org", "nobody"])
def test_invalid_alert_address_is_rejected(alerting: tuple[Cluster, list[Any]], address: str) -> None:
    cluster, _ = alerting
    assert cluster.call(1, ("CONFIG", "SET", "comity-alert-to", address)).startswith(b"-ERR ")


@pytest.mark.slow
def test_silence_expires_at_its_end_time(alerting: tuple[Cluster, list[Any]]) -> None:
    cluster, notifications = alerting
    until_s = cluster.wall_ms // 1000 + 60
    cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", f"node-away@{until_s}"), within_ms=2000)
    cluster.kill(next(node for node in (1, 2, 3) if node != cluster.elect()))
    cluster.run(50_000)
    assert notifications == []
    run_until(cluster.run, lambda: bool(notifications), within_ms=60_000)
    assert notifications[0]["alert"] == "node-away"


@pytest.mark.parametrize("text", ["node-gone", "node-away@", "node-away@soon", "node-away@" + "9" * 40])
def test_invalid_silence_is_rejected(alerting: tuple[Cluster, list[Any]], text: str) -> None:
    cluster, _ = alerting
    assert cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", text)).startswith(b"-ERR ")
