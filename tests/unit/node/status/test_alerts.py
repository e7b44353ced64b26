"""Alert rules fire on the right conditions, and each alert is sent once, also across leader changes."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.runtime.alert_rules import RULES, AlertInput
from comity.node.runtime.messages import GroupStatus, HotKey, NodeStatus, Verdict
from comity.node.runtime.metrics import BUCKETS_NS

QUIET = (0,) * (len(BUCKETS_NS) + 2)
LED = GroupStatus(0, "leader")
WELL = NodeStatus(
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
    sync=QUIET,
    groups=(LED, GroupStatus(7, "leader")),
    slow=(),
    events=(),
)
SLOW = (0, *(0 for _ in BUCKETS_NS), 50)
BROKEN = Verdict(
    "orders", "linearizable", holds=False, operations=1, since_s=0, at_s=999_000, history="x.jsonl"
)


def found(now: NodeStatus, before: NodeStatus = WELL, **others: Any) -> set[str]:
    """Return the name and subject of each alert that fires for two statuses taken 10 s apart."""
    given: dict[str, Any] = {"members": (1,), "sights": {1: now}, "before": {1: before}, "ahead_ms": {1: 0}}
    rest = {
        "passed_s": {1: 10.0},
        "wall_s": 1e6,
        "names": {0: "default", 7: "orders"},
        "commands_waiting": 1000,
    }
    picture = AlertInput(**{**given, **rest, **others})
    return {f"{rule.name} {subject}" for rule in RULES for subject in rule.find(picture)}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, set()),
        ({"ready": False, "health": "starting"}, {"node-not-ready node 1"}),
        ({"sync": SLOW}, {"slow-disk node 1"}),
        ({"disk_free_bytes": 1 << 30}, {"disk-full-soon node 1"}),
        ({"certificate_ends_s": 1_000_000 + 3600}, {"certificate-ends node 1"}),
        ({"certificate_ends_s": 999_999}, {"certificate-ends node 1"}),
        ({"certificate_ends_s": 10_000_000}, set()),
        ({"verdicts": (BROKEN,)}, {"promise-broken keyspace orders"}),
        ({"groups": (LED,)}, {"keyspace-unserved keyspace orders"}),
        ({"resent": 100}, {"messages-lost node 1"}),
        ({"groups": (LED, GroupStatus(7, "leader", waiting=900))}, {"queue-full-soon keyspace orders"}),
        (
            {"groups": (LED, GroupStatus(7, "follower", trouble="no leader"))},
            {"keyspace-unserved keyspace orders"},
        ),
        (
            {
                "groups": (GroupStatus(0, "leader"), GroupStatus(7, "leader", commands=9000)),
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
    assert found(msgspec.structs.replace(WELL, **changes)) == expected


def test_missing_node_and_clock_skew_fire_alerts() -> None:
    assert found(WELL, members=(1, 2), ahead_ms={1: -3000}) == {"node-away node 2", "clocks-differ node 1"}


def test_counters_from_before_a_restart_are_ignored() -> None:
    before = msgspec.structs.replace(WELL, incarnation=0, sync=SLOW, resent=10_000, spent_ns=10**12)
    assert found(WELL, before) == set()


@pytest.fixture
def watched(request: pytest.FixtureRequest) -> tuple[Cluster, list[dict[str, Any]]]:
    """Return a cluster with alerting enabled, and the list of notifications that it delivers.

    The fixture's parameter is the number of delivery attempts that fail first.
    """
    failures = getattr(request, "param", 0)
    attempts: list[bytes] = []
    cluster, told = Cluster(), []

    def tell(addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        assert addresses == "https://alerts.example/hook"
        attempts.append(message)
        if len(attempts) > failures:
            told.append(json.loads(message))
        done(len(attempts) > failures)

    cluster.elect()
    for host in cluster.hosts.values():
        host.alarm.tell = tell
        host.alarm.start()
    cluster.call(1, ("CONFIG", "SET", "comity-alert-to", "https://alerts.example/hook"), within_ms=2000)
    return cluster, told


@pytest.mark.parametrize("watched", [0, 3], indirect=True)
def test_node_down_alert_is_sent_once_and_resolved_once(watched: tuple[Cluster, list[Any]]) -> None:
    cluster, told = watched
    away = next(node for node in (1, 2, 3) if node != cluster.elect())
    cluster.kill(away)
    run_until(cluster.run, lambda: bool(told), within_ms=60_000)
    assert (told[0]["alert"], told[0]["subject"], told[0]["firing"]) == ("node-away", f"node {away}", True)
    cluster.run(20_000)
    assert len(told) == 1
    cluster.start(away)
    run_until(cluster.run, lambda: len(told) > 1)
    assert (told[1]["alert"], told[1]["firing"]) == ("node-away", False)
    cluster.run(40_000)
    assert len(told) == 2
    assert cluster.hosts[away].control.catalogue.alerts == {}


def test_new_leader_does_not_resend_an_alert(watched: tuple[Cluster, list[Any]]) -> None:
    cluster, told = watched
    leader = cluster.elect()
    now_s = cluster.wall_ms // 1000
    verdict = {"keyspace": "default", "level": "linearizable", "holds": False, "operations": 1, "since_s": 0}
    other = next(node for node in (1, 2, 3) if node != leader)
    cluster.call(other, ("COMITY.VERDICT", json.dumps({**verdict, "at_s": now_s, "history": "x.jsonl"})))
    run_until(cluster.run, lambda: bool(told), within_ms=40_000)
    cluster.run(1000)
    cluster.kill(leader)
    cluster.run(60_000)
    assert [each["alert"] for each in told] == ["promise-broken", "node-away"]


def test_node_sends_its_own_alert_when_the_metadata_group_has_no_leader(
    watched: tuple[Cluster, list[Any]],
) -> None:
    cluster, told = watched
    for node in [node for node in (1, 2, 3) if node != cluster.elect()]:
        cluster.kill(node)
    run_until(cluster.run, lambda: bool(told), within_ms=60_000)
    cluster.run(60_000)
    assert [each["alert"] for each in told] == ["no-control-group"]


def test_silenced_alert_is_not_sent(watched: tuple[Cluster, list[Any]]) -> None:
    cluster, told = watched
    cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", "node-away hot-shard"), within_ms=2000)
    cluster.kill(next(node for node in (1, 2, 3) if node != cluster.elect()))
    cluster.run(60_000)
    assert told == []


@pytest.mark.parametrize("address", ["ftp://example.org", "smtp://mail.example.org", "nobody"])
def test_invalid_alert_address_is_rejected(watched: tuple[Cluster, list[Any]], address: str) -> None:
    cluster, _ = watched
    assert cluster.call(1, ("CONFIG", "SET", "comity-alert-to", address)).startswith(b"-ERR ")


def test_silence_expires_at_its_end_time(watched: tuple[Cluster, list[Any]]) -> None:
    cluster, told = watched
    until_s = cluster.wall_ms // 1000 + 60
    cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", f"node-away@{until_s}"), within_ms=2000)
    cluster.kill(next(node for node in (1, 2, 3) if node != cluster.elect()))
    cluster.run(50_000)
    assert told == []
    run_until(cluster.run, lambda: bool(told), within_ms=60_000)
    assert told[0]["alert"] == "node-away"


@pytest.mark.parametrize("text", ["node-gone", "node-away@", "node-away@soon", "node-away@" + "9" * 40])
def test_invalid_silence_is_rejected(watched: tuple[Cluster, list[Any]], text: str) -> None:
    cluster, _ = watched
    assert cluster.call(1, ("CONFIG", "SET", "comity-alerts-off", text)).startswith(b"-ERR ")
