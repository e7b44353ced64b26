"""What operators and alerts see of scrubbing and repair."""

import json
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.memory_cluster import Cluster

from comity.node.runtime.alert_rules import RULES, AlertInput
from comity.node.runtime.messages.repair import RepairState, RepairStatus
from comity.node.runtime.messages.scrub import Damage, LargeKey, ScrubStatus, ShardScrub, Verdict
from comity.node.status.integrity import summarize
from comity.observe.metrics import render

NOW_MS = 1_700_000_000_000
AGREED = Verdict(1, 9, NOW_MS - 5000, "agreed", (1, 2, 3), (), ())
SHARD = ShardScrub(0, "default", AGREED, AGREED.at_ms, False, 0, 0)
CLEAN = ScrubStatus(100, True, False, 0, 0, NOW_MS - 20_000, 0, (), (SHARD,))
NO_REPAIR = RepairStatus(None, {}, 0, "", "")
COPYING = RepairState(
    reason="bad file",
    waiting="",
    is_stopped=True,
    wants_turn=True,
    has_turn=True,
    copied_bytes=0,
    groups=(),
    has_begun=True,
)
NO_ROOM = replace(COPYING, waiting="no room", wants_turn=False, has_turn=False)
SECOND_IN_LINE = replace(COPYING, waiting="node 1 is being repaired first", has_turn=False)


def with_verdict(**changes: Any) -> ScrubStatus:
    return replace(CLEAN, shards=(replace(SHARD, verdict=replace(AGREED, **changes)),))


DIVERGED = with_verdict(outcome="diverged", agreeing=(1, 3), differing=(2,))
SPLIT = with_verdict(outcome="no-majority", agreeing=(1,), differing=(2,), missing=(3,))


@pytest.fixture(scope="module")
def idle_cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect()
    return cluster


@pytest.mark.parametrize(
    ("scrub", "repairs", "findings", "alerts"),
    [
        (CLEAN, {}, [], set()),
        (replace(CLEAN, verified_ms=NOW_MS - 101_000), {}, [], {"scrub-overdue node 1"}),
        (with_verdict(at_ms=NOW_MS - 101_000), {}, [], {"scrub-overdue node 1"}),
        (replace(CLEAN, verified_ms=1, period_s=0), {}, [], set()),
        (with_verdict(outcome="incomplete", missing=(3,)), {}, ["incomplete keyspace default"], set()),
        (replace(CLEAN, damage=(Damage("engine", "7.sst", "bad"),)), {}, ["damaged node 1"], set()),
        (DIVERGED, {}, ["diverged node 2"], set()),
        (DIVERGED, {2: COPYING}, ["repairing node 2"], set()),
        (DIVERGED, {2: SECOND_IN_LINE}, ["repairing node 2"], set()),
        (DIVERGED, {2: NO_ROOM}, ["repair-waits node 2"], {"repair-waiting node 2"}),
        (SPLIT, {}, ["no-majority keyspace default"], {"replicas-differ keyspace default"}),
    ],
)
def test_each_state_has_its_findings_and_alerts(
    idle_cluster: Cluster,
    scrub: ScrubStatus,
    repairs: dict[int, RepairState],
    findings: list[str],
    alerts: set[str],
) -> None:
    summary = summarize(1, NOW_MS, scrub, replace(NO_REPAIR, peers=repairs))
    assert [f"{each.kind} {each.subject}" for each in summary.findings] == findings
    status = replace(idle_cluster.hosts[1].cluster_status.local_status(), integrity=summary)
    given = AlertInput((1,), {1: status}, {}, {}, NOW_MS / 1000, {}, {0: "default"}, 1000)
    assert {f"{rule.name} {subject}" for rule in RULES for subject in rule.find(given)} == alerts


def test_progress_combines_files_and_comparisons() -> None:
    reading = replace(SHARD, is_pending=True, keys_read=1, keys=4)
    scrub = replace(CLEAN, is_verifying=True, verified_bytes=75, total_bytes=100, shards=(reading,))
    assert summarize(1, NOW_MS, scrub, NO_REPAIR).percent == 50


def test_metrics_give_the_age_and_count_the_findings() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host = cluster.hosts[1]
    host.cluster_status.integrity.scrub = lambda _: SPLIT
    lines = render(host).splitlines()
    assert f"comity_scrub_age_seconds {(host.context.wall_ms - CLEAN.verified_ms) // 1000}.0" in lines
    assert 'comity_scrub_findings{kind="no-majority"} 1.0' in lines
    assert 'comity_scrub_findings{kind="repair-waits"} 0.0' in lines


def test_large_idle_key_is_shown_once_to_permitted_users_until_it_is_deleted() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    assert cluster.call(leader, ("EVAL", "return redis.call('SET', 'secret', ARGV[1])", 0, "x" * 100_000))
    user = ("ACL", "SETUSER", "shop", "on", "nopass", "~orders:*", "+@all")
    assert cluster.call(leader, user, within_ms=3000) == b"+OK\r\n"
    scrub = replace(CLEAN, shards=(replace(SHARD, largest_keys=(LargeKey(b"secret", "string", 100_000),)),))
    for host in cluster.hosts.values():
        host.cluster_status.integrity.scrub = lambda _: scrub

    def keys(*login: tuple[str, ...]) -> list[dict[str, Any]]:
        for _ in range(2):  # The first request polls the peers.
            cluster.run(800)
            reply = cluster.call(leader, *login, ("COMITY.CLUSTER",))
        nodes = json.loads(reply[reply.index(b"{") :])["nodes"]
        return [key for node in nodes for key in node["sight"].get("keys", ())]

    (large,) = keys()
    assert (large["key"], large["database"]) == ("secret", 0)
    assert large["bytes"] >= 100_000
    assert keys(("AUTH", "shop", "any")) == [large | {"key": "(hidden)"}]
    assert b"secret" not in cluster.call(leader, ("COMITY.STATUS",))
    assert cluster.call(leader, ("DEL", "secret")) == b":1\r\n"
    cluster.run(9000)
    assert keys() == []
