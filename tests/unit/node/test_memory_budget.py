"""The caches of all shards share one limit, whatever they hold."""

import gc
import random
import tracemalloc
from unittest.mock import Mock

import pytest
from tests.support.alone import alone
from tests.support.memory_client import OK, Client, started
from tests.support.state_machines import Log, Replica, words

from comity.node.groups.memory_shares import divide
from comity.node.runtime.config import NodeLimits
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES
from comity.replica.logged.log import Log as ReplicatedLog
from comity.store.limits import StoreLimits

POOL_BYTES = 200_000


def node_with_keyspaces(options="", **bounds):
    limits = StoreLimits(all_caches_bytes=POOL_BYTES)
    cluster = started(1, limits=limits, bounds=NodeLimits(flush_bytes=10_000, **bounds))
    client = Client(cluster)
    for number in range(8):
        assert client(f"KEYSPACE CREATE s{number} {options}") == OK
    cluster.run(500)
    return cluster.hosts[1], client


def cached_keys(host):
    caches = [replica.machine.cache for replica in host.router.replicas.values()]
    return [len(cache.hot.keys() | cache.cold.keys()) for cache in caches]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "quorum"])
def test_shards_share_the_limit_and_a_busy_one_takes_what_idle_ones_leave(mode):
    host, client = node_with_keyspaces(f"REPLICATION {mode}")
    draw, model = random.Random(1), {}
    for step in range(60):
        written = {f"s{step % 8}:{draw.randrange(200)}": f"{step:01000}" for _ in range(40)}
        client.pipeline(*[f"SET {key} {value}" for key, value in written.items()])
        model |= written
        keys = draw.sample(sorted(model), 10)
        assert client.pipeline(*[f"GET {key}" for key in keys]) == [model[key].encode() for key in keys]
        assert 1000 * sum(cached_keys(host)) <= POOL_BYTES
    for _ in range(3):
        client.pipeline(*[f"GET {key}" for key in model if key.startswith("s3:")])
    *idle, busy = sorted(cached_keys(host))
    assert sum(idle) < 10
    assert 1000 * busy > POOL_BYTES // 4


@pytest.mark.slow
def test_rows_of_large_collections_count_toward_the_limit():
    host, client = node_with_keyspaces()
    elements = [f"{number:0200}" for number in range(500)]
    for number in range(8):
        client(f"RPUSH s{number}:l {' '.join(elements)}")
    for number in range(8):
        assert client(f"LRANGE s{number}:l 0 -1") == [each.encode() for each in elements]
    rows = [replica.machine.cache.rows for replica in host.router.replicas.values()]
    assert 0 < sum(node.weight for each in rows for node in (each.hot | each.cold).values()) <= POOL_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SET %d value", "HSET %d name value", "ZADD %d 1 one", "RPUSH %d one"])
@alone
def test_cached_size_of_a_small_value_is_close_to_its_memory(command):
    replica = Replica(Log())
    replica.run(*[words(command % number) for number in range(1000)])
    replica.flush()
    cache = replica.machine.cache
    cache.rotate()
    cache.drop_cold()
    gc.collect()
    tracemalloc.start()
    for number in range(1000):
        cache.load(b"%d" % number)
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 0.6 < size / cache.hot_bytes < 1.2


@pytest.mark.slow
def test_access_tracking_of_all_shards_has_one_limit():
    host, client = node_with_keyspaces(key_tracking_bytes=100_000)
    for number in range(8):
        assert client(f"CONFIG SET s{number}:maxmemory 1gb s{number}:maxmemory-policy allkeys-lru") == OK
        client.pipeline(*[f"GET s{number}:{key}" for key in range(200)])
    trackers = filter(None, [replica.access_tracker for replica in host.router.replicas.values()])
    assert 0 < sum(sum(tracker.generation_bytes()) for tracker in trackers) <= 100_000


def test_unique_scripts_are_evicted_before_those_that_are_called_by_name():
    cluster = started(3, bounds=NodeLimits(script_cache_bytes=20_000))
    first, second = Client(cluster, 1), Client(cluster, 2)
    sha = first("SCRIPT LOAD return(-1)").decode()
    assert second(f"EVALSHA {sha} 0") == -1
    assert first.pipeline(*[f"EVAL return({number}) 0" for number in range(200)]) == list(range(200))
    assert all(len(host.scripts.cache.programs) < 40 for host in cluster.hosts.values())
    assert first(f"EVALSHA {sha} 0") == second(f"EVALSHA {sha} 0") == -1


@pytest.mark.slow
def test_logs_of_all_shards_have_one_limit():
    host, client = node_with_keyspaces(retained_log_bytes=400_000)
    for step in range(200):
        client(f"SET s{step % 8}:k {step:01000}")
    host.jobs.sync_soon()
    client.cluster.run(100)
    assert 20_000 < sum(replica.core.log.size_bytes for replica in host.router.replicas.values()) <= 50_000


def test_logs_that_followers_need_get_what_short_logs_leave():
    logs = [ReplicatedLog() for _ in range(4)]
    for log, count in zip(logs, (0, 10, 60, 200), strict=True):
        for _ in range(count):
            log.append(Mock(term=1, payload=bytes(1000 - ENTRY_OVERHEAD_BYTES)))
    divide(100_000, logs)
    assert [log.last - log.compactable(log.last, 0, 0, 1 << 30) for log in logs] == [0, 10, 45, 45]
