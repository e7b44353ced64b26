"""A node with many shards that returns costs its peers about one pass over their segments."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace
from tests.support.delayed_cluster import DelayedCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits
from comity.node.storage.kept_segments import MemorySegmentStore
from comity.units import KIB, MIB

pytestmark = pytest.mark.slow


class ShortLogs(DelayedCluster):
    def configured(self, config):
        return replace(config, keyspaces=(replace(config.keyspaces[0], options={"keep_log_bytes": 1}),))


def test_sixteen_shards_share_one_pass_through_a_cache_that_follows_the_budget(monkeypatch):
    monkeypatch.setattr("comity.node.groups.backlogs.LARGE_SHARD_BYTES", 1)
    bounds = NodeLimits(log_bytes=4 * MIB, segment_bytes=2 * MIB, snapshot_chunk_bytes=8 * KIB)
    cluster, rng = ShortLogs(bounds=bounds), random.Random(1)
    settled_cluster(cluster)
    create = "KEYSPACE CREATE k SHARDS 16 OPTION keep_log_bytes 1000 OPTION max_log_bytes 8000"
    assert cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
    cluster.run(2000)
    client = cluster.connect(1)

    def write(prefix, rounds):
        for at in range(rounds):
            cluster.send(1, client, *[("SET", f"k:{prefix}{at}-{n}", rng.randbytes(2000)) for n in range(32)])
            cluster.run(10)
        cluster.run(500)
        assert cluster.received(1, client) == b"+OK\r\n" * 32 * rounds

    def shards(node):
        replicas = cluster.hosts[node].router.replicas
        return [each for _, each in sorted(replicas.items()) if each.keyspace_name == "k"]

    write("old", 40)
    generations = [each.machine.stats()["generation"] for each in shards(3)]
    cluster.kill(3)
    cluster.run(4000)
    write("new", 160)
    missed_bytes, read_bytes, read = 160 * 32 * 2000, Counter(), MemorySegmentStore.read

    def counting(store, *where):
        data = read(store, *where)
        read_bytes[store] += len(data)
        return data

    monkeypatch.setattr(MemorySegmentStore, "read", counting)
    cluster.start(3)
    cluster.run(5000)
    assert [each.digest() for each in shards(3)] == [each.digest() for each in shards(1)]
    assert [each.machine.stats()["generation"] for each in shards(3)] == generations, "no snapshots"
    assert 0.5 < max(read_bytes.values()) / missed_bytes < 1.5
    assert cluster.hosts[1].jobs.segment_cache().max_bytes == bounds.log_bytes // 4
