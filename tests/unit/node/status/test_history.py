"""The history that nodes keep for the dashboard's charts."""

import json
import sys
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.history import HistorySamples, Marker, Sample, Traffic
from comity.node.runtime.turn import Turn
from comity.node.status.history import keeper, timeline
from comity.node.status.history.sampler import Counts
from comity.node.status.history.timeline import COARSE_S, FINE_S, RETENTION_S, Timeline

START_S = 1_700_000_040
HISTORY_KINDS = (messages.KIND_HISTORY_REQUEST, messages.KIND_HISTORY_SAMPLES)


class SampledCluster(Cluster):
    """A cluster whose nodes run their periodic timer, as real ones do. It can lose history messages."""

    loses_history = False

    def start(self, node: int) -> None:
        super().start(node)
        self.hosts[node].alerts.start()
        self.turn(node)

    def turned(self, node: int, turn: Turn) -> None:
        if self.loses_history:
            for _, envelopes in turn.frames:
                envelopes[:] = [each for each in envelopes if each[1] not in HISTORY_KINDS]

    def run_s(self, seconds: int) -> None:
        """Advance the time in steps of 20 ms, which is quicker than `run`."""
        for _ in range(50 * seconds):
            self.now_ns += 19_000_000
            self.wall_ms += 19
            self.run(1)

    def samples(self, asked: int, node: int) -> list[Sample]:
        document = json.loads(self.hosts[asked].history.to_json(0, 1 << 40))
        return msgspec.convert(document["nodes"].get(str(node), []), list[Sample], str_keys=True)


@pytest.fixture
def cluster() -> SampledCluster:
    cluster = SampledCluster(zones="abc")
    cluster.elect()
    return cluster


@pytest.mark.slow
def test_survivors_and_the_restarted_node_show_a_failover(cluster: SampledCluster) -> None:
    leader = cluster.elect()
    other = leader % 3 + 1
    cluster.run_s(11)
    cluster.call(leader, *[("SET", f"key{number}", "x") for number in range(50)], ("INCR", "key0"))
    cluster.run_s(20)
    before = cluster.samples(leader, leader)
    (busy,) = (each for each in before if each.traffic.ops)
    assert (busy.traffic.ops, busy.traffic.errors) == pytest.approx((5.1, 0.1), rel=0.05)
    assert busy.keyspaces["default"].ops == busy.traffic.ops
    assert (before[-1].keys, before[-1].leaders) == (50, 1)

    cluster.kill(leader)
    cluster.run_s(12)
    assert cluster.samples(other, leader) == before
    assert sum(cluster.samples(other, node)[-1].leaders for node in cluster.hosts) == 1
    markers = [(each.name, each.fields) for each in cluster.samples(other, other)[-1].markers]
    assert ("peer lost", {"peer": str(leader)}) in markers
    elections = [
        node
        for node in cluster.hosts
        if any(each.name == "keyspace has a leader" for each in cluster.samples(other, node)[-1].markers)
    ]
    assert elections == [cluster.hosts[other].default.leader]

    cluster.start(leader)
    cluster.run_s(16)
    assert cluster.samples(leader, leader)[: len(before)] == before
    for node in cluster.hosts:
        assert cluster.samples(leader, node) == cluster.samples(other, node)


@pytest.mark.slow
def test_lost_messages_are_made_up_for(cluster: SampledCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeper, "REPAIR_INTERVAL_NS", 15_000_000_000)
    for _ in ("while connecting", "while connected"):
        cluster.loses_history = True
        cluster.run_s(11)
        assert cluster.samples(1, 2) != cluster.samples(2, 2)
        cluster.loses_history = False
        cluster.run_s(25)
        assert cluster.samples(1, 2) == cluster.samples(2, 2)


@pytest.mark.slow
def test_node_of_the_previous_release_gets_no_history_message(
    cluster: SampledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.run_s(11)
    cluster.kill(3)
    cluster.run_s(1)
    cluster.start(3)
    old, local_status = cluster.hosts[3], cluster.hosts[3].cluster_status.local_status
    handlers = {kind: each for kind, each in old.peer_input.handlers.items() if kind not in HISTORY_KINDS}
    monkeypatch.setattr(old.peer_input, "handlers", handlers)
    monkeypatch.setattr(old.alerts, "on_tick", ())
    monkeypatch.setattr(
        old.cluster_status,
        "local_status",
        lambda since=0: msgspec.structs.replace(local_status(since), keeps_history=False),
    )
    cluster.run_s(25)
    assert old.metrics.peer_messages_refused == 0
    assert cluster.samples(1, 2) == cluster.samples(2, 2) != []


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b"[-10,10]", b'[10,10,[1],1,1,1,1,1,1,1,1,{},{"\xff":[]}]', b"[10,10" + b" " * 999 + b"]"],
)
def test_malformed_sample_is_refused(cluster: SampledCluster, data: bytes) -> None:
    host, body = cluster.hosts[1], messages.encode(HistorySamples(2, [data]))
    host.peer_input.on_frame(2, [(0, messages.KIND_HISTORY_SAMPLES, body)])
    assert cluster.notes[-1][1] == "peer message refused"
    assert not host.history.timelines


@pytest.mark.slow
def test_number_of_nodes_is_limited_and_leaves_room_for_this_one(cluster: SampledCluster) -> None:
    history = cluster.hosts[1].history
    data = timeline.encode(Sample(cluster.wall_ms // 10_000 * 10, FINE_S))
    for node in range(100, 200):
        history.on_samples(2, 0, HistorySamples(node, [data]))
    history.tick()
    assert len(history.timelines) == keeper.MAX_NODES
    assert 1 in history.timelines


@pytest.mark.slow
def test_status_has_zones_key_counts_and_placement(cluster: SampledCluster) -> None:
    cluster.call(1, ("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip"), within_ms=3000)
    cluster.call(1, ("SET", "carts:a", "1"), ("SET", "carts:b", "1"), within_ms=1000)
    cluster.run_s(11)
    status: dict[str, Any] = cluster.hosts[1].cluster_status.to_json()
    assert [row["labels"] for row in status["nodes"]] == [{"zone": zone} for zone in "abc"]
    assert [group["keys"] for group in status["nodes"][0]["sight"]["groups"]] == [0, 2]
    for keyspace in status["keyspaces"]:
        assert (sorted(keyspace["shards"][0]["nodes"]), keyspace["shards"][0]["replicas"]) == ([1, 2, 3], 3)


@pytest.mark.slow
def test_timeline_covers_a_day_within_the_documented_memory() -> None:
    found = Timeline(START_S)
    end_s = START_S + RETENTION_S + 3600
    for at_s in range(START_S, end_s, COARSE_S):
        found.age(at_s)
        for ahead_s in (0, 1, FINE_S, 3600):
            found.add(Sample(at_s + ahead_s, FINE_S))
    assert RETENTION_S <= end_s - min(found.samples) <= RETENTION_S + 2 * COARSE_S
    assert max(found.samples) < end_s
    for at_s in range(end_s - RETENTION_S - 600, end_s + 600, FINE_S):
        found.add(Sample(at_s, FINE_S))
        found.add(Sample(at_s, COARSE_S))
    assert len(found.samples) == timeline.MAX_SAMPLES
    entry_bytes = sys.getsizeof(bytes(timeline.MAX_SAMPLE_BYTES)) + sys.getsizeof(end_s)
    assert sys.getsizeof(found.samples) + timeline.MAX_SAMPLES * entry_bytes < 1.25 * 2**20
    found.age(START_S - RETENTION_S)  # The clock is set back.
    assert not found.samples


def test_old_samples_keep_their_spikes_and_events() -> None:
    found = Timeline(START_S)
    lost = Marker(1000 * START_S, "peer lost", {"peer": "2"})
    found.add(Sample(START_S, FINE_S, Traffic(10, 0, 1, 900), lag={2: 70}, markers=(lost,)))
    found.add(Sample(START_S + FINE_S, FINE_S, Traffic(30, 2, 1, 2), leaders=4, markers=(lost,)))
    found.age(START_S + 3 * 3600)
    assert [timeline.decode(data) for data in found.between(0, 1 << 40)] == [
        Sample(
            START_S,
            COARSE_S,
            Traffic(20, 1, 1, 900),
            leaders=4,
            lag={2: 70},
            markers=(msgspec.structs.replace(lost, count=2),),
        )
    ]


def test_oversized_sample_keeps_its_events_and_busiest_keyspaces() -> None:
    markers = (Marker(1, "peer lost", {"peer": "2"}),)
    keyspaces = {f"keyspace-{number}": Traffic(number) for number in range(1000)}
    kept = timeline.decode(timeline.encode(Sample(0, FINE_S, keyspaces=keyspaces, markers=markers)))
    assert kept.markers == markers
    assert list(kept.keyspaces)[:2] == ["keyspace-999", "keyspace-998"]


def test_reset_counters_give_no_negative_rate() -> None:
    empty = list(Counts().buckets[1:])
    assert Counts([5, *empty], 1).since(Counts([90, *empty], 7)).traffic(10) == Traffic(0.5, 0.1, 0.03, 0.05)


@pytest.mark.slow
def test_gray_failures_of_different_nodes_have_separate_markers(cluster: SampledCluster) -> None:
    for degraded in (2, 3):
        cluster.hosts[1].context.log_event("gray failure", node=degraded, reason="slow disk", detail="")
    cluster.run_s(16)
    markers = [marker for sample in cluster.samples(1, 1) for marker in sample.markers]
    assert [each.fields for each in markers if each.name == "gray failure"] == [{"peer": "2"}, {"peer": "3"}]


def leaderless(*groups: str) -> list[Marker]:
    return [Marker(1, "keyspace has no leader", {"keyspace": group}) for group in groups]


def test_merged_marker_lists_all_its_keyspaces_or_none() -> None:
    (few,) = timeline.merge_markers(leaderless("orders:2", "orders:3", ":db1:4"))
    assert (few.count, few.keyspaces) == (3, ("orders", ":db1"))
    (more,) = timeline.merge_markers([*leaderless("carts"), few])
    assert more.keyspaces == ("carts", "orders", ":db1")
    (many,) = timeline.merge_markers(leaderless(*"abcdefghijkl"))
    assert (many.count, many.keyspaces) == (12, ())


def test_oversized_sample_drops_the_keyspaces_of_a_marker_before_the_marker() -> None:
    markers = timeline.merge_markers(leaderless(*(100 * letter for letter in "abcdefgh")))
    (kept,) = timeline.decode(timeline.encode(Sample(0, FINE_S, markers=markers))).markers
    assert (kept.count, kept.keyspaces) == (8, ())
