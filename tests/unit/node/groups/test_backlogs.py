"""Nodes keep finished WAL segments, so that a replica or a backup that was away needs no snapshot."""

import random

import pytest
from msgspec.structs import replace
from tests.support.delayed_cluster import DelayedCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.groups import backlogs, segment_retention
from comity.node.groups.log.old_entries import oldest_index, read_entries
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.backup import SESSION_ID_SETTING
from comity.store.engines import layout
from comity.store.persistence.backlog import write_change
from comity.units import SECOND_NS

pytestmark = pytest.mark.slow

KEYS, VALUE_BYTES = 60, 5000
DATA_BYTES = KEYS * VALUE_BYTES


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch):
    monkeypatch.setattr(backlogs, "LARGE_SHARD_BYTES", DATA_BYTES // 10)
    monkeypatch.setattr("comity.node.host.COPY_FORWARD_DIVISOR", 8)


class ShortLogs(DelayedCluster):
    """The metadata group retains one entry, because more would hold these tiny segments in the WAL."""

    def configured(self, config):
        return replace(config, keyspaces=(replace(config.keyspaces[0], options={"keep_log_bytes": 1}),))


class Shard:
    """A cluster with the keyspace `k`, whose log in memory holds hardly more than one write."""

    def __init__(self, mode="raft", count=3, **limits):
        bounds = NodeLimits(snapshot_chunk_bytes=11_000, log_bytes=64_000, segment_bytes=16_000, **limits)
        self.cluster, self.rng = ShortLogs(count=count, bounds=bounds), random.Random(1)
        settled_cluster(self.cluster)
        self.create("k", mode)

    def create(self, name, mode="raft"):
        create = (
            f"KEYSPACE CREATE {name} REPLICATION {mode} OPTION keep_log_bytes 1000 OPTION max_log_bytes 8000"
        )
        assert self.cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
        self.cluster.run(1000)
        self.write(KEYS, name)

    def write(self, count, name="k"):
        for key in range(count):
            command = ("SET", f"{name}:{key % KEYS}", self.rng.randbytes(VALUE_BYTES))
            assert self.cluster.call(min(self.cluster.hosts), command, within_ms=9000) == b"+OK\r\n"

    def replica(self, node, name="k"):
        return next(g for g in self.cluster.hosts[node].router.replicas.values() if g.keyspace_name == name)

    def kept_bytes(self, node):
        return sum(len(data) for data, _ in self.cluster.kept[node].values())

    def generation(self, node):
        return self.replica(node).machine.stats()["generation"]

    def kill(self, node):
        self.generation_at_kill = self.generation(node)
        self.cluster.kill(node)
        self.cluster.run(4000)

    def restart(self, node):
        self.cluster.kill(node)
        self.cluster.start(node)
        self.cluster.run(1000)

    def returns_by_snapshot(self, node):
        self.cluster.start(node)
        self.cluster.run(5000)
        assert len({self.replica(each).digest() for each in self.cluster.hosts}) == 1
        return self.generation(node) != self.generation_at_kill

    def read(self, after):
        found, replica = [], self.replica(1)
        read_entries(replica.jobs, replica, after, 30_000, found.append)
        self.cluster.run(200)
        return found.pop()


@pytest.mark.ci_cases("chain", "primary-backup")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "primary-backup OPTION mode async"])
def test_replica_needs_only_the_log_although_the_others_crashed_meanwhile(mode):
    shard = Shard(mode)
    for away in (3, 1):
        shard.kill(away)
        for other in sorted(shard.cluster.hosts):
            shard.write(12)
            shard.cluster.run(200)
            shard.cluster.kill(other)
            shard.cluster.start(other)
            shard.cluster.run(5000)
        assert not shard.returns_by_snapshot(away)


def test_replica_that_missed_more_than_the_size_of_the_shard_gets_a_snapshot():
    shard = Shard()
    shard.kill(3)
    shard.write(KEYS // 2)
    shard.cluster.run(65_000)
    assert not shard.returns_by_snapshot(3)
    shard.kill(3)
    shard.write(KEYS + 20)
    assert shard.returns_by_snapshot(3)


def test_segments_do_not_outgrow_the_data_and_expire_on_an_idle_node(monkeypatch):
    monkeypatch.setattr(segment_retention, "KEEP_MS", 20_000)
    shard = Shard()
    shard.write(KEYS)
    for node in shard.cluster.hosts:
        assert 0.8 * DATA_BYTES < shard.kept_bytes(node) < 1.1 * DATA_BYTES
        assert shard.replica(node).status()["backlog_bytes"] == pytest.approx(shard.kept_bytes(node), rel=0.1)
    shard.cluster.run(26_000)
    assert not any(shard.cluster.kept.values())


@pytest.mark.parametrize("returns", [False, True])
def test_segments_outlast_a_flush_and_a_restart_while_a_server_is_away(monkeypatch, returns):
    monkeypatch.setattr(segment_retention, "KEEP_MS", 5000)
    monkeypatch.setattr(segment_retention, "HOLD_MS", 40_000)
    monkeypatch.setattr(segment_retention, "GRACE_NS", SECOND_NS)
    shard = Shard()
    shard.kill(3)
    after = shard.replica(1).machine.applied
    shard.write(2 * KEYS)
    assert shard.cluster.call(1, ("FLUSHALL",), within_ms=9000) == b"+OK\r\n"
    shard.cluster.kill(1)
    shard.cluster.start(1)
    shard.cluster.run(12_000)
    assert min(shard.kept_bytes(1), shard.kept_bytes(2)) > 1.5 * DATA_BYTES
    assert shard.read(after).entries
    if returns:
        shard.cluster.start(3)
    shard.cluster.run(16_000 if returns else 35_000)
    assert not any(shard.cluster.kept[node] for node in (1, 2))
    assert shard.read(after) is None


def test_segments_expire_later_during_a_slow_transfer(monkeypatch):
    monkeypatch.setattr(segment_retention, "HOLD_MS", 1000)
    shard = Shard(transfer_rate_bytes=DATA_BYTES // 20)
    shard.kill(3)
    shard.write(KEYS + 20)
    shard.cluster.start(3)
    shard.cluster.run(2000)
    shard.write(40)
    shard.cluster.run(11_000)
    assert max(shard.kept_bytes(1), shard.kept_bytes(2)) > 20 * VALUE_BYTES
    monkeypatch.setattr(segment_retention, "TRANSFER_HOLD_MS", 10_000)
    shard.cluster.run(5100)
    assert not any(shard.cluster.kept[node] for node in (1, 2))


def test_node_without_peers_or_a_backup_keeps_nothing():
    shard = Shard(count=1)
    assert shard.cluster.hosts[1].wal.last_removed
    assert not shard.kept_bytes(1)
    shard.restart(1)
    assert not shard.kept_bytes(1)


def test_single_node_keeps_the_log_for_its_backup_through_a_restart():
    shard = Shard(count=1)
    assert shard.cluster.call(1, ("CONFIG", "SET", SESSION_ID_SETTING, "run")) == b"+OK\r\n"
    after = shard.replica(1).machine.applied
    for count in (1, 5, 20):
        shard.write(count)
        shard.restart(1)
        assert shard.read(after).entries


def test_shards_share_the_limit_and_give_way_when_the_disk_of_an_idle_node_fills():
    shard = Shard(backlog_bytes=200_000)
    shard.create("other")
    assert 100_000 < shard.kept_bytes(2) <= 200_000
    shard.cluster.hosts[2].jobs.free_disk_bytes = lambda: 200_000 - shard.kept_bytes(2)
    shard.cluster.run(6000)
    assert shard.kept_bytes(2) <= 50_000


@pytest.mark.parametrize("is_missing", [False, True])
def test_damaged_segment_costs_only_a_snapshot(is_missing):
    shard = Shard()
    shard.kill(3)
    shard.write(40)
    for node in (1, 2):
        kept = shard.cluster.kept[node]
        name = sorted(kept)[-3]
        kept[name][0][8000] ^= 1
        if is_missing:
            del kept[name]
    assert shard.returns_by_snapshot(3)
    assert "kept log is unreadable" in [event for _, event, _ in shard.cluster.notes]


def test_blocks_of_an_earlier_release_are_deleted():
    shard = Shard()
    shard.kill(3)
    number, engine = shard.replica(1).number, shard.cluster.engines[3]
    write_change(engine, number, [(9, 8, 1, bytes(50_000))], range(1), b"summary")
    assert not shard.returns_by_snapshot(3)
    shard.cluster.run(6000)
    assert sum(len(data) for _, data in engine.scan(*layout.backlog_range(number))) < 1000


def test_old_entries_continue_from_the_disk_into_memory():
    shard = Shard()
    shard.write(20)
    replica = shard.replica(1)
    first = after = oldest_index(replica)
    assert shard.read(first - 1) is None
    assert shard.read(replica.machine.applied + 1) is None
    while entries := shard.read(after).entries:
        assert [each.index for each in entries] == list(range(after + 1, after + 1 + len(entries)))
        after = entries[-1].index
    assert first + KEYS // 2 < replica.core.log.base < after == replica.machine.applied
