"""Every replica of a large shard keeps its log on disk, so that one that was away needs no snapshot."""

import random

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.settled_cluster import settled_cluster

from comity.node import NodeLimits
from comity.node.groups import backlogs
from comity.node.groups.log.old_entries import oldest_index, read_entries
from comity.store.engines import layout

pytestmark = pytest.mark.slow

KEYS, VALUE_BYTES = 60, 5000
DATA_BYTES = KEYS * VALUE_BYTES


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch):
    monkeypatch.setattr(backlogs, "LARGE_SHARD_BYTES", DATA_BYTES // 10)


class Shard:
    """A cluster with the keyspace `k`, whose log in memory holds hardly more than one write."""

    def __init__(self, mode="raft", **limits):
        bounds = NodeLimits(snapshot_chunk_bytes=11_000, log_bytes=64_000, segment_bytes=16_000, **limits)
        self.cluster, self.rng = DelayedCluster(bounds=bounds), random.Random(1)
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

    def stored_bytes(self, node, name="k"):
        span = layout.backlog_range(self.replica(node, name).number)
        return sum(len(data) for _, data in self.cluster.engines[node].scan(*span))

    def generation(self, node):
        return self.replica(node).machine.stats()["generation"]

    def kill(self, node):
        self.generation_at_kill = self.generation(node)
        self.cluster.kill(node)
        self.cluster.run(4000)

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


def test_backlog_is_limited_by_the_size_of_the_shard_and_not_by_time():
    shard = Shard()
    shard.kill(3)
    shard.write(KEYS // 2)
    shard.cluster.run(65_000)
    assert not shard.returns_by_snapshot(3)
    shard.kill(3)
    shard.write(KEYS + 20)
    assert 0.9 * DATA_BYTES < shard.stored_bytes(1) < 1.1 * DATA_BYTES
    assert shard.returns_by_snapshot(3)
    assert shard.stored_bytes(3) < 5 * VALUE_BYTES


def test_shards_share_the_limit_and_give_way_when_the_disk_of_an_idle_node_fills():
    shard = Shard(backlog_bytes=200_000)
    shard.create("other")
    shard.cluster.run(11_000)
    assert all(80_000 < shard.stored_bytes(2, name) < 101_000 for name in ("k", "other"))

    def used():
        return shard.stored_bytes(2) + shard.stored_bytes(2, "other")

    shard.cluster.hosts[2].jobs.free_disk_bytes = lambda: 200_000 - used()
    shard.cluster.run(6000)
    assert 30_000 < used() < 52_000


def test_missing_block_costs_only_a_snapshot():
    shard = Shard()
    shard.kill(3)
    shard.write(30)
    for node in (1, 2):
        engine = shard.cluster.engines[node]
        keys = [key for key, _ in engine.scan(*layout.backlog_range(shard.replica(node).number))]
        engine.write([(keys[-8], None)])
    assert shard.returns_by_snapshot(3)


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
