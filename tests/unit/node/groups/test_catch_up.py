"""A distant replica catches up while clients write many times as much as the log holds."""

import random
from collections.abc import Callable

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.settled_cluster import settled_cluster
from tests.support.verdicts import reports_of

from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.config import NodeLimits
from comity.node.status.verdict import judge
from comity.node.storage.wal import WriteAheadLog
from comity.replica.logged import LoggedCore
from comity.store.persistence.backlog import has_records

pytestmark = pytest.mark.slow

DATA_BYTES, MAX_LOG_BYTES = 600_000, 8000


class CatchUp:
    """Node 3 returns from far away, and needs a snapshot of keyspace `k`."""

    def __init__(self, mode: str = "raft", **limits: int) -> None:
        bounds = NodeLimits(snapshot_chunk_bytes=1100, log_bytes=32_000, segment_bytes=16_000, **limits)
        self.cluster = cluster = DelayedCluster(bounds=bounds)
        self.rng = random.Random(1)
        settled_cluster(cluster)
        create = (
            f"KEYSPACE CREATE k REPLICATION {mode} OPTION keep_log_bytes 1000 OPTION max_append_bytes "
            f"2000 OPTION max_inflight_bytes 32000 OPTION max_log_bytes {MAX_LOG_BYTES}"
        )
        assert cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
        cluster.run(1000)
        self.number = self.replicas()[0].number
        cluster.kill(3)
        cluster.run(8000)
        self.client = cluster.connect(1)
        for number in range(DATA_BYTES // 5000):
            self.write(*range(5 * number, 5 * number + 5), size=1000)
        cluster.distant = {3}
        cluster.start(3)

    def write(self, *keys: int, size: int = 400) -> None:
        self.cluster.send(1, self.client, *[("SET", f"k:{key}", self.rng.randbytes(size)) for key in keys])
        self.cluster.run(20)
        assert b"-" not in self.cluster.received(1, self.client)

    def write_until(self, condition: Callable[[], object], seconds: int) -> None:
        for _ in range(50 * seconds):
            self.write(self.rng.randrange(50))
            if condition():
                return
        raise AssertionError(f"not within {seconds} s")

    def replica(self, node: int) -> LogReplica | None:
        replicas = self.cluster.hosts[node].router.replicas.values()
        return next((g for g in replicas if g.keyspace_name == "k" and isinstance(g, LogReplica)), None)

    def replicas(self) -> list[LogReplica]:
        return [each for node in self.cluster.hosts if (each := self.replica(node))]

    def has_caught_up(self) -> bool:
        near, far = self.replica(1), self.replica(3)
        return bool(
            near and far and near.machine.applied - far.machine.applied < 30 and far.core.members.votes(3)
        )

    def stored_backlog_bytes(self) -> int:
        """Return the size of the entries that have left the logs, and are kept for the follower."""
        backlogs = [each.backlog for each in self.replicas()]
        return sum(each.size_bytes for each in backlogs if each.base < each.log.base)

    def assert_converges(self) -> None:
        self.cluster.run(2000)
        first, *others = [each.digest() for each in self.replicas()]
        assert others == [first, first]
        assert not self.stored_backlog_bytes()


@pytest.mark.ci_cases("raft", "chain")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "primary-backup OPTION mode async"])
def test_distant_replica_catches_up_from_a_backlog_on_disk(mode: str) -> None:
    run = CatchUp(mode)
    run.write_until(lambda: run.stored_backlog_bytes() > 6 * MAX_LOG_BYTES, 15)
    for each in run.replicas():
        assert isinstance(each.core, LoggedCore)
        assert each.core.log.size_bytes < 2 * MAX_LOG_BYTES
    run.write_until(run.has_caught_up, 10)  # One chunk per round trip would take 120 s.
    run.assert_converges()


@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("mode", ["chain", "primary-backup"])
def test_clients_of_a_joining_replica_are_served_by_another(mode: str) -> None:
    run = CatchUp(mode, transfer_rate_bytes=50_000)
    run.write_until(run.stored_backlog_bytes, 15)
    assert run.cluster.call(3, ("INCR", "k:n"), within_ms=1500) == b":1\r\n"
    assert run.cluster.call(3, ("GET", "k:n"), within_ms=1500) == b"$1\r\n1\r\n"
    assert not run.has_caught_up()


def test_node_without_a_disk_keeps_entries_only_during_a_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WriteAheadLog, "keep_segments_in", lambda *_: None)
    monkeypatch.setattr("comity.node.groups.backlogs.LARGE_SHARD_BYTES", 1)
    run = CatchUp()

    def is_stored() -> bool:
        return any(has_records(engine, run.number) for engine in run.cluster.engines.values())

    assert not is_stored()
    run.write_until(is_stored, 15)
    run.write_until(run.has_caught_up, 20)
    run.assert_converges()
    assert not is_stored()


def test_transfer_resumes_after_a_partition() -> None:
    run = CatchUp()
    run.write_until(lambda: run.stored_backlog_bytes() > 50_000, 10)
    run.cluster.cut = {(1, 3), (2, 3), (3, 1), (3, 2)}
    run.write_until(lambda: run.stored_backlog_bytes() > 130_000, 5)
    run.cluster.cut = set()
    run.write_until(run.has_caught_up, 10)
    run.assert_converges()


def test_transfer_keeps_to_the_configured_rate() -> None:
    run = CatchUp(transfer_rate_bytes=DATA_BYTES // 10)
    began_ns = run.cluster.now_ns
    run.write_until(run.has_caught_up, 18)
    assert run.cluster.now_ns - began_ns > 10e9


def test_transfer_completes_after_its_sender_restarts() -> None:
    run = CatchUp()
    run.write_until(lambda: run.stored_backlog_bytes() > 30_000, 10)
    for node in (1, 2):
        run.cluster.kill(node)
    for node in (1, 2):
        run.cluster.start(node)
    run.cluster.run(12_000)
    run.assert_converges()


def test_follower_that_cannot_apply_stops_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    run = CatchUp()
    run.write_until(lambda: run.stored_backlog_bytes() > 50_000, 10)
    with monkeypatch.context() as patch:
        patch.setattr(run.replica(3), "apply_entries", lambda _: False)
        run.write_until(lambda: run.stored_backlog_bytes() > 200_000, 20)
        far = run.replica(3)
        assert far is not None
        assert 30_000 < far.committed_bytes < 90_000
    run.write_until(run.has_caught_up, 10)
    run.assert_converges()


def test_status_shows_the_progress_and_an_alert_says_when_the_backlog_is_too_small() -> None:
    run = CatchUp(backlog_bytes=40_000)

    def notes() -> str:
        assert run.stored_backlog_bytes() <= 40_000
        return "\n".join(each.text for each in judge(reports_of(run.cluster)).problems)

    run.write_until(lambda: "node 3: is catching up on k: 0.1 MiB of a snapshot of about 0." in notes(), 5)
    assert "cannot catch up" not in notes()
    assert (far := run.replica(3)) is not None
    assert far.health() == "is catching up: 0.1 MiB of a snapshot received"
    run.write_until(lambda: "node 3: cannot catch up on k: its backlog outgrew the limit" in notes(), 5)
    run.write_until(lambda: "catch-up-stuck" in str(run.cluster.notes[-5:]), 45)
    run.cluster.run(6000)
    run.assert_converges()
    assert "catch" not in notes()


def test_gossip_replica_needs_only_one_transfer_under_writes() -> None:
    cluster, rng = DelayedCluster(), random.Random(1)
    settled_cluster(cluster)
    create = "KEYSPACE CREATE k REPLICATION gossip OPTION max_message_bytes 8000 OPTION max_log_bytes 8000"
    assert cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
    cluster.run(1000)
    cluster.kill(3)
    for key in range(60):
        assert cluster.call(1, ("SET", f"k:{key}", rng.randbytes(4000))) == b"+OK\r\n"
    cluster.distant = {3}
    cluster.start(3)
    for _ in range(400):
        assert cluster.call(1, ("SET", "k:0", rng.randbytes(1200))) == b"+OK\r\n"
        cluster.run(15)
    assert [event for _, event, _ in cluster.notes].count("gossip.transfer") == 1
    replicas = [
        each for host in cluster.hosts.values() for each in host.router.replicas.values() if each.number
    ]
    assert not any(each.health() for each in replicas)
    assert replicas[0].core.stored_backlog_bytes() > 32_000
    cluster.run(40_000)
    assert not any(each.core.stored_backlog_bytes() for each in replicas)
    assert cluster.call(3, ("MGET", "k:0", "k:59")) == cluster.call(1, ("MGET", "k:0", "k:59"))
