"""Any node reports the status of the whole cluster."""

import json
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

from comity.node.runtime.event_log import ROUTINE_EVENTS
from comity.node.runtime.messages import core as messages
from comity.observe.log import level_of
from comity.observe.messages import MESSAGES

VERDICT = {"keyspace": "a", "level": "causal", "holds": True, "operations": 1, "since_s": 1, "at_s": 1}


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect()
    return cluster


def call_json(cluster: Cluster, node: int, *args: str) -> Any:
    return json.loads(parse_reply(cluster.call(node, args), encoding="utf-8", errors="replace"))


def test_repeated_poll_returns_all_nodes_and_only_new_events(cluster: Cluster) -> None:
    cluster.call(3, ("SET", "a", "1"))
    first = call_json(cluster, 1, "COMITY.CLUSTER")
    assert [each["node"] for each in first["nodes"]] == [1, 2, 3]
    second = call_json(cluster, 1, "COMITY.CLUSTER", str(first["heard"]))
    assert all("sight" in each for each in second["nodes"])
    assert second["nodes"][2]["sight"]["latency"]["set"][1:].count(1) == 1
    assert {event["node"] for event in second["events"]} == {2, 3}
    third = call_json(cluster, 1, "COMITY.CLUSTER", str(second["heard"]))
    assert third["events"] == []
    whole = call_json(
        cluster, 1, "COMITY.CLUSTER", str(second["heard"] + 1000)
    )  # A cursor beyond the end, as from before a restart of the node.
    assert len(whole["events"]) == second["heard"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("name", "fields", "is_routine"),
    [
        ("catalogue adopted", {}, True),
        ("keyspace has a leader", {"leader": 1}, False),
        ("keyspace has a leader", {"leader": 2}, True),
        ("keyspace has no leader", {}, False),
        ("keyspace has no leader", {"planned": True}, True),
        ("chain.dropped", {"reason": "of an older epoch"}, True),
        ("chain.dropped", {"reason": "malformed batch"}, False),
        ("link failed", {"planned": True}, False),
        ("event of a plugin", {}, False),
    ],
)
def test_event_says_whether_it_is_routine(
    cluster: Cluster, name: str, fields: dict[str, Any], is_routine: bool
) -> None:
    cluster.hosts[1].context.log_event(name, **fields)
    event = call_json(cluster, 1, "COMITY.CLUSTER")["events"][-1]
    assert (event["name"], event["routine"]) == (name, is_routine)


def test_routine_events_exist_and_are_no_warnings() -> None:
    assert MESSAGES.keys() >= ROUTINE_EVENTS
    assert set(map(level_of, ROUTINE_EVENTS)) == {"info"}


def test_status_lists_keyspaces_with_their_shards(cluster: Cluster) -> None:
    cluster.call(1, ("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip"), within_ms=3000)
    keyspaces = {each["name"]: each for each in call_json(cluster, 1, "COMITY.CLUSTER")["keyspaces"]}
    assert list(keyspaces) == ["default", "carts"]
    assert keyspaces["carts"]["replication"] == "gossip"
    groups = call_json(cluster, 1, "COMITY.CLUSTER")["nodes"][0]["sight"]["groups"]
    assert {each["number"] for each in keyspaces["carts"]["shards"]} <= {group["number"] for group in groups}


def test_failed_verdict_is_visible_on_other_nodes_and_logged_as_an_event(cluster: Cluster) -> None:
    verdict = {"keyspace": "default", "level": "linearizable", "holds": False, "operations": 12}
    verdict |= {"since_s": 1, "at_s": 2, "history": "broken/default.jsonl"}
    assert cluster.call(2, ("COMITY.VERDICT", json.dumps(verdict))) == b"+OK\r\n"
    call_json(cluster, 1, "COMITY.CLUSTER")
    seen = call_json(cluster, 1, "COMITY.CLUSTER")
    assert seen["nodes"][1]["sight"]["verdicts"] == [verdict]
    (event,) = (event for event in seen["events"] if event["name"] == "promise broken")
    assert (event["node"], event["level"]) == (2, "warning")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "args",
    [
        ("COMITY.CLUSTER", "-1"),
        ("COMITY.CLUSTER", "1", "2"),
        ("COMITY.EVENTS", "soon"),
        ("COMITY.EVENTS", "9" * 40),
        ("COMITY.VERDICT", "{}"),
        ("COMITY.VERDICT", "["),
        ("COMITY.VERDICT", json.dumps({**VERDICT, "operations": 10**30})),
        ("COMITY.VERDICT", json.dumps({**VERDICT, "history": "x" * 10_000})),
    ],
)
def test_malformed_status_commands_are_rejected(cluster: Cluster, args: tuple[str, ...]) -> None:
    assert cluster.call(1, args).startswith(b"-ERR ")


def test_all_nodes_accept_each_others_status_messages(cluster: Cluster) -> None:
    cluster.call(1, ("KEYSPACE", "CREATE", "hist", "REPLICATION", "chain"), within_ms=3000)
    cluster.call(1, ("SET", "hist:a", "1"), ("SET", "a", "1"))
    for node in (1, 2, 3, 1, 2, 3):
        call_json(cluster, node, "COMITY.CLUSTER")
    rejected = [
        event["name"] for node in (1, 2, 3) for event in call_json(cluster, node, "COMITY.CLUSTER")["events"]
    ]
    assert "peer message refused" not in rejected


@pytest.mark.slow
def test_peer_status_with_other_histogram_buckets_is_rejected(cluster: Cluster) -> None:
    host = cluster.hosts[1]
    status = cluster.hosts[2].cluster_status.local_status()
    for wrong in ({"sync": (1, 2)}, {"latency": {"get": ()}}):
        body = messages.encode(msgspec.structs.replace(status, **wrong))
        cluster.call(1, ("PING",))
        host.peer_input.on_frame(2, [(0, messages.KIND_STATUS, body)])
        assert cluster.notes[-1][1] == "peer message refused"
    assert host.cluster_status.recent_statuses().keys() == {1}


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("replication", ["raft", "primary-backup", "chain"])
def test_dead_leader_lags_by_the_entries_since_the_failover(cluster: Cluster, replication: str) -> None:
    create = ("KEYSPACE", "CREATE", "carts", "REPLICATION", replication)
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    for _ in range(60):
        assert cluster.call(1, ("SET", "carts:a", "1"), within_ms=3000) == b"+OK\r\n"
    (group,) = (each for each in cluster.hosts[1].router.replicas.values() if each.number)
    number, dead = group.number, group.leader
    cluster.kill(dead)
    cluster.run(3000)
    for _ in range(5):
        assert cluster.call(min(cluster.hosts), ("SET", "carts:a", "2"), within_ms=3000) == b"+OK\r\n"
    groups = [each for host in cluster.hosts.values() for each in host.cluster_status.group_statuses()]
    lag = max(each.lacks.get(dead, 0) for each in groups if each.number == number)
    assert (5 if replication == "raft" else 0) <= lag < 15
