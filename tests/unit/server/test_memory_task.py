"""A node frees memory in short steps."""

import asyncio
import gc
import weakref
from collections import deque
from unittest.mock import Mock

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.waiting import async_until

from comity.node.groups.log.replica import LogReplica
from comity.server import memory, memory_task
from comity.server.config import ServerConfig
from comity.server.memory_task import MIN_YOUNG_OBJECTS, VALUES_PER_STEP, SlowRelease
from comity.store.cache_pool import CachePool
from comity.store.engines.memory import MemoryEngine
from comity.store.state.write_back_cache import WriteBackCache


class Value:
    pass


def evict(release, alive, count):
    """Evict new values from a real cache."""
    cache = WriteBackCache(MemoryEngine(), b"", 1 << 20)
    cache.join_pool(pool := CachePool(1 << 20, lambda: [cache]))
    pool.on_evicted = release.keep
    cache.cold = {b"%d" % number: (Value(), 0, 0) for number in range(count)}
    alive.update(cell[0] for cell in cache.cold.values())
    cache.rotate()
    assert not cache.cold


def test_only_the_latest_eviction_is_kept_and_it_is_freed_in_steps():
    steps, alive, counts = deque(), weakref.WeakSet(), []
    release = SlowRelease(steps.append, lambda: False)
    for _ in range(2):
        evict(release, alive, 2 * VALUES_PER_STEP + 1)
    while steps:
        counts.append(len(alive))
        steps.popleft()()
    assert (counts, len(alive)) == ([2 * VALUES_PER_STEP + 1, VALUES_PER_STEP + 1, 1], 0)


def test_eviction_is_freed_at_once_while_memory_is_short():
    evict(SlowRelease(Mock(), lambda: True), alive := weakref.WeakSet(), 10)
    assert not alive


@pytest.mark.parametrize(
    ("counts", "generations"),
    [((MIN_YOUNG_OBJECTS - 1, 1, 9), []), ((MIN_YOUNG_OBJECTS, 0, 9), [0]), ((MIN_YOUNG_OBJECTS, 1, 9), [1])],
)
def test_only_new_objects_cause_a_young_collection(monkeypatch, counts, generations):
    monkeypatch.setattr(gc, "get_count", lambda: counts)
    monkeypatch.setattr(gc, "collect", (collected := []).append)
    assert (memory_task.collect_young(), collected) == (bool(generations), generations)


def replicas_in_memory(name):
    return sum(type(each) is LogReplica and each.name == name for each in gc.get_objects())


def test_dropped_shard_is_collected(monkeypatch):
    cluster = started(1)
    client = Client(cluster)
    assert client("KEYSPACE CREATE short-lived") == OK
    cluster.run(500)
    monkeypatch.setattr(memory, "RECLAIM_INTERVAL_S", 0)
    monkeypatch.setattr(memory, "UNEXPLAINED_GROWTH", 100)
    monkeypatch.setattr(memory_task, "RECLAIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(memory_task, "collect_young", lambda: False)

    async def drop():
        task = asyncio.create_task(
            memory_task.manage_memory(Mock(host=cluster.hosts[1]), ServerConfig(), lambda: 0)
        )
        await asyncio.sleep(0)
        assert client("KEYSPACE DROP short-lived DELETE") == OK
        cluster.run(5000)
        assert replicas_in_memory("short-lived") == 1
        await async_until(lambda: not replicas_in_memory("short-lived"))
        task.cancel()

    gc.disable()
    try:
        asyncio.run(drop())
    finally:
        gc.enable()
