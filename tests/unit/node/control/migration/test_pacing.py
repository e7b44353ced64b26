"""A migration runs at full speed only without clients, and keeps its progress and its memory limit."""

import pytest
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.control.migration.pacing import Pacing
from comity.node.control.migration.worker import MigrationWorker
from comity.node.groups.idle_detector import IdleDetector
from comity.node.runtime.config import NodeLimits
from comity.placement import HASH, Shards
from comity.store.state import key_backlog
from comity.units import MILLISECOND_NS

OK = b"OK"


def restarts(cluster: Cluster) -> list[object]:
    return [fields["reason"] for _, event, fields in cluster.notes if event == "move begins anew"]


def stalled_split(monkeypatch: pytest.MonkeyPatch, options: str = "") -> tuple[Cluster, MigrationWorker]:
    """Start a split that copies nothing until `monkeypatch.undo`, on other nodes than the controller."""
    cluster = started(3, bounds=NodeLimits(flush_interval_ns=20 * MILLISECOND_NS))
    controller = cluster.elect()
    others = ",".join(str(node) for node in cluster.hosts if node != controller)
    client = Client(cluster, controller)
    assert client(f"KEYSPACE CREATE k REPLICAS 2 NODES {others} {options}") == client("SET k:1 x") == OK
    monkeypatch.setattr(MigrationWorker, "_copy", lambda _: None)
    client.send("KEYSPACE ALTER k SHARDS 2")
    cluster.run(500)
    hosts = cluster.hosts.values()
    (worker,) = [each for host in hosts for each in host.reconciler.migration_workers.workers.values()]
    return cluster, worker


def finish(cluster: Cluster) -> None:
    def is_over() -> bool:
        return not any(host.metadata_group.catalogue.migrations for host in cluster.hosts.values())

    run_until(cluster.run, is_over, within_ms=20_000)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", ["GET k", "SET k x"])
@pytest.mark.parametrize("via_leader", [True, False])
def test_node_is_idle_only_without_traffic(command: str, via_leader: bool) -> None:
    cluster = started(3)
    leader = cluster.elect()
    host, client = cluster.hosts[leader], Client(cluster, leader if via_leader else leader % 3 + 1)
    detector = IdleDetector(host.context, host.router.replicas)

    def is_idle_after(commands: int, pause_ms: int) -> bool:
        for _ in range(commands):
            client(command)
            cluster.run(pause_ms)
            host.set_time(cluster.now_ns, cluster.wall_ms)
            idle = detector.poll_idle()
        return idle

    assert is_idle_after(3, pause_ms=300)
    assert not is_idle_after(10, pause_ms=5)
    assert is_idle_after(4, pause_ms=300)


def test_full_speed_ignores_the_copy_itself_and_waits_for_the_flush() -> None:
    cluster = started(1, bounds=NodeLimits(flush_bytes=4096))
    host, client = cluster.hosts[1], Client(cluster)
    pacing = Pacing(host.router, 16)
    for _ in range(60):
        assert client("SET k x") == OK
        cluster.run(5)
        pacing.update({0})
    assert pacing.at_full_speed
    host.default.machine.context.dirty_bytes += 3 * 4096
    pacing.update({0})
    assert not pacing.awaits_flush
    pacing.update({0}, is_flushing=True)
    assert pacing.awaits_flush
    pacing.update({0}, is_outrun=True, is_flushing=True)
    assert not pacing.awaits_flush


def test_one_hiccup_halves_the_batch_size_of_full_speed_once() -> None:
    host = started(1).hosts[1]
    pacing = Pacing(host.router, 16)
    pacing.at_full_speed, sent_ns = True, host.context.now_ns
    for _ in range(200):
        pacing.on_answered(sent_ns, at_full_speed=True)
    host.context.now_ns += 500 * MILLISECOND_NS
    for _ in range(8):
        pacing.on_answered(sent_ns, at_full_speed=True)
    assert pacing.batch_keys == 1024
    pacing.at_full_speed = False
    assert pacing.batch_keys == 16


@pytest.mark.slow
@pytest.mark.parametrize(("copying_s", "restarted"), [(0, True), (60, False)])
def test_long_copy_survives_a_pause_of_its_worker(
    monkeypatch: pytest.MonkeyPatch, copying_s: int, restarted: bool
) -> None:
    cluster, worker = stalled_split(monkeypatch)
    controller = cluster.hosts[cluster.elect()].reconciler.controller
    controller.migrations._states["k"].stage_started_ns -= copying_s * 1000 * MILLISECOND_NS
    cluster.cut = {(worker.context.node, controller.context.node)}
    cluster.run(2000)
    cluster.cut = set()
    monkeypatch.undo()
    finish(cluster)
    assert bool(restarts(cluster)) == restarted
    assert Client(cluster)("GET k:1") == b"x"


@pytest.mark.slow
def test_new_controller_waits_for_the_report_of_a_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, worker = stalled_split(monkeypatch)
    controller = cluster.hosts[cluster.elect()].reconciler.controller
    cluster.cut = {(worker.context.node, controller.context.node)}
    controller.detector = None  # It activates itself again, and forgets all reports.
    cluster.run(500)
    assert not restarts(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "paxos"])
def test_migration_starts_again_when_its_backlog_overflows(
    monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    cluster, _ = stalled_split(monkeypatch, f"REPLICATION {mode}")
    monkeypatch.setattr(key_backlog, "MAX_BACKLOG_BYTES", 3 * key_backlog.ENTRY_BYTES)
    client = Client(cluster)
    for number in range(10):
        assert client(f"SET k:{number} y") == OK
        cluster.run(30)
    monkeypatch.undo()
    finish(cluster)
    assert len(restarts(cluster)) == 1
    assert [client(f"GET k:{number}") for number in range(10)] == [b"y"] * 10


@pytest.mark.slow
def test_targets_share_one_cache_until_the_cutover(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, worker = stalled_split(monkeypatch)
    targets = [worker.router.replicas[number].machine for number in worker.migration.targets]
    assert [2 * each.context.cache_bytes for each in targets] == [targets[0].limits.cache_bytes] * 2
    monkeypatch.undo()
    finish(cluster)
    assert [each.context.cache_bytes for each in targets] == [targets[0].limits.cache_bytes] * 2


def test_cleanup_finishes_after_losing_track_of_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = started(1)
    client, machine = Client(cluster), cluster.hosts[1].default.machine
    assert client("SET k:1 x") == OK
    monkeypatch.setattr(MigrationWorker, "_clean_up", lambda _: None)
    client.send("KEYSPACE CREATE k")
    cluster.run(500)
    machine.invalidate_migrations()
    monkeypatch.undo()
    finish(cluster)
    assert machine.context.keys == 0


@pytest.mark.parametrize("pattern", [b"k:%d", b"k:{%d}x"])
def test_keys_are_routed_alike_in_bulk_and_singly(pattern: bytes) -> None:
    shards = Shards(HASH, (b"", b"\x00\x40", b"\x20\x00"), (7, 3, 9))
    keys = [pattern % number for number in range(3000)]
    assert shards.groups_of(keys) == [shards.group_of(key) for key in keys]
