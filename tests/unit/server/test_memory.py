"""A long-running process frees cyclic garbage, and is not paused while its memory does not grow."""

import gc
from unittest.mock import Mock

import msgspec
import pytest

from comity.server import memory
from comity.server.config import ServerConfig, load
from comity.server.errors import SettingsError
from comity.server.memory import RECLAIM_INTERVAL_S, MemoryReclaimer
from comity.store.cache_pool import UNLIMITED_BYTES, CachePool
from comity.units import MIB


@pytest.mark.parametrize(
    ("grown", "collections", "trims"),
    [
        ("", 0, 0),
        ("blocks heap", 0, 0),
        ("blocks resident", 1, 1),
        ("heap resident", 1, 1),
        ("resident", 0, 1),
    ],
)
def test_reclaimer_acts_on_each_kind_of_growth_and_then_rests(
    monkeypatch: pytest.MonkeyPatch, grown: str, collections: int, trims: int
) -> None:
    sizes = {"blocks": 1000, "heap": 1000, "resident": 1000}
    collect, trim = Mock(), Mock()
    monkeypatch.setattr(gc, "collect", collect)
    monkeypatch.setattr(memory, "trim_heap", trim)
    monkeypatch.setattr(memory, "_allocated", lambda: (sizes["blocks"], sizes["heap"]))
    monkeypatch.setattr(memory, "resident_bytes", lambda: sizes["resident"])
    reclaimer = MemoryReclaimer(0.0)
    sizes.update(dict.fromkeys(grown.split(), 1600))
    reclaimer.poll(RECLAIM_INTERVAL_S - 1)
    assert (collect.call_count, trim.call_count) == (0, 0)
    for now_s, repeats in ((RECLAIM_INTERVAL_S, 1), (1e6, 2), (2e6, 2)):
        reclaimer.poll(now_s)
        assert (collect.call_count, trim.call_count) == (collections, repeats * trims)


@pytest.mark.parametrize("passes", [[False], [True], [True, True, True]])
def test_memory_of_a_burst_comes_back_although_passes_ran_during_it(monkeypatch, passes):
    sizes = {"used": 1000, "resident": 1000}
    monkeypatch.setattr(memory, "trim_heap", lambda: sizes.update(resident=sizes["used"]))
    monkeypatch.setattr(memory, "_allocated", lambda: (1000, 1000))
    monkeypatch.setattr(memory, "resident_bytes", lambda: sizes["resident"])
    reclaimer = MemoryReclaimer(0.0)
    sizes.update(used=3000, resident=3000)
    for number, has_large_requests in enumerate(passes, 1):
        reclaimer.poll(number * 1e6, has_large_requests=has_large_requests)
    sizes["used"] = 1000
    reclaimer.poll(1e7)
    assert sizes["resident"] == 1000


@pytest.mark.parametrize(
    ("grown", "reason", "collections"),
    [
        ((1400, 1400), "", 0),
        ((2400, 80_000), "", 0),  # The key cache and the buffers have filled.
        ((2600, 1000), "", 1),
        ((1000, 100_000), "", 1),
        ((1000, 1000), "dropped", 1),
        ((1000, 1000), "short", 0),
        ((1100, 1000), "short", 1),
    ],
)
def test_full_collection_needs_a_reason(monkeypatch, grown, reason, collections):
    monkeypatch.setattr(gc, "collect", collect := Mock())
    monkeypatch.setattr(memory, "trim_heap", Mock())
    monkeypatch.setattr(memory, "_allocated", lambda: (1000, 1000))
    reclaimer = MemoryReclaimer(0.0, Mock(), lambda: 1000 * memory.CACHED_BYTES_PER_BLOCK, 40_000)
    monkeypatch.setattr(memory, "_allocated", lambda: grown)
    monkeypatch.setattr(memory, "resident_bytes", lambda: 1 << 60)
    if reason == "dropped":
        reclaimer.on_dropped()
    for now_s in (RECLAIM_INTERVAL_S, 1e6):
        reclaimer.poll(now_s, is_urgent=reason == "short")
        assert collect.call_count == collections


def test_full_collection_is_announced_first(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = Mock()
    reclaimer = MemoryReclaimer(0.0, calls.announce)
    monkeypatch.setattr(gc, "collect", calls.collect)
    monkeypatch.setattr(memory, "_allocated", lambda: (10**9, 0))
    reclaimer.poll(1.0, is_urgent=True)
    assert [call[0] for call in calls.mock_calls] == ["announce", "collect"]


@pytest.mark.parametrize(("now_s", "has_large_requests"), [(50, False), (memory.MAX_POSTPONEMENT_S, True)])
def test_full_collection_waits_a_while_for_large_requests(
    monkeypatch: pytest.MonkeyPatch, now_s: float, has_large_requests: bool
) -> None:
    reclaimer, collect = MemoryReclaimer(0.0), Mock()
    monkeypatch.setattr(gc, "collect", collect)
    monkeypatch.setattr(memory, "_allocated", lambda: (10**9, 0))
    monkeypatch.setattr(memory, "trim_heap", Mock())
    reclaimer.poll(1.0, is_urgent=True, has_large_requests=True)
    assert not collect.called
    reclaimer.poll(now_s, is_urgent=True, has_large_requests=has_large_requests)
    assert collect.called


def test_caches_shrink_near_the_budget_and_grow_back(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = CachePool(800, list)
    caches = memory.CacheGovernor(1000, pool)
    for used, limit in ((750, 800), (900, 100), (750, 100), (500, 800)):
        monkeypatch.setattr(memory, "anonymous_bytes", Mock(return_value=used))
        for _ in range(10):
            caches.poll()
        assert pool.limit_bytes == limit


@pytest.mark.parametrize(("arguments", "size", "trims"), [(1, 50, 0), (1, 100, 1), (4, 0, 1)])
def test_room_is_made_only_for_a_request_that_needs_it(
    monkeypatch: pytest.MonkeyPatch, arguments: int, size: int, trims: int
) -> None:
    pool, trim = CachePool(800, list), Mock()
    monkeypatch.setattr(memory, "anonymous_bytes", lambda: 400)
    monkeypatch.setattr(memory, "trim_heap", trim)
    memory.CacheGovernor(1000, pool).make_room(arguments, size)
    assert (pool.limit_bytes, trim.call_count) == (100 if trims else 800, trims)


def test_heap_is_trimmed_again_only_after_growth(monkeypatch: pytest.MonkeyPatch) -> None:
    caches, trim = memory.CacheGovernor(1000, CachePool(800, list)), Mock()
    monkeypatch.setattr(memory, "trim_heap", trim)
    for used, trims in ((790, 0), (810, 1), (820, 1), (850, 2)):
        monkeypatch.setattr(memory, "anonymous_bytes", Mock(return_value=used))
        caches.on_long_turn()
        assert trim.call_count == trims


def test_freed_memory_is_trimmed_whenever_the_next_copies_need_room(monkeypatch: pytest.MonkeyPatch) -> None:
    caches, trim = memory.CacheGovernor(1000, CachePool(800, list)), Mock()
    monkeypatch.setattr(memory, "trim_heap", trim)
    monkeypatch.setattr(memory, "anonymous_bytes", lambda: 700)
    for size, trims in ((30, 0), (40, 1), (40, 2)):
        caches.on_freed(size)
        assert trim.call_count == trims


@pytest.mark.parametrize(("size", "is_huge"), [(50, False), (100, True)])
def test_only_a_huge_request_asks_for_other_memory_and_once_per_poll(
    monkeypatch: pytest.MonkeyPatch, size: int, is_huge: bool
) -> None:
    caches = memory.CacheGovernor(1000, CachePool(800, list))
    monkeypatch.setattr(memory, "anonymous_bytes", lambda: 750)
    monkeypatch.setattr(memory, "trim_heap", Mock())
    for _ in range(2):
        assert [caches.make_room(0, size), caches.make_room(0, size)] == [is_huge, False]
        caches.poll()


@pytest.mark.parametrize(
    ("flags", "sizes"),
    [
        ({"memory_bytes": "512mb"}, (64 * MIB, 104 * MIB, 128 * MIB)),
        ({"memory_bytes": "16gb"}, (64 * MIB, 4072 * MIB, 4096 * MIB)),
        ({"memory_bytes": "16gb", "vector_cache_bytes": "256mb"}, (64 * MIB, 4072 * MIB, 256 * MIB)),
        ({"memory_bytes": "512mb", "cache_bytes": "1gb"}, (104 * MIB, 104 * MIB, 128 * MIB)),
        ({"cache_bytes": "64mb"}, (64 * MIB, UNLIMITED_BYTES, 256 * MIB)),
        ({"cache_bytes": "64mb", "vector_cache_bytes": "1mb"}, (64 * MIB, UNLIMITED_BYTES, MIB)),
    ],
)
def test_cache_sizes_follow_the_budget_unless_they_are_set(flags: dict, sizes: tuple) -> None:
    settings = load(None, flags, {})
    limits = settings.budget.store_limits(settings.cache_bytes, settings.vector_cache_bytes)
    assert (limits.cache_bytes, limits.all_caches_bytes, limits.vector_cache_bytes) == sizes


def test_bounds_follow_the_budget_unless_they_are_set() -> None:
    settings = load(None, {}, {"COMITY_MEMORY_BYTES": "512mb", "COMITY_BOUNDS_LOG_BYTES": "1gb"})
    bounds = settings.host_config("").bounds
    assert (bounds.backup_bytes, bounds.log_bytes) == (64 * MIB, 1024 * MIB)
    with pytest.raises(SettingsError, match="128mb or more"):
        load(None, {"memory_bytes": "512"}, {})


def test_default_sizes_are_encoded_as_numbers() -> None:
    settings = ServerConfig()
    assert msgspec.json.decode(msgspec.json.encode(settings))["cache_bytes"] == settings.cache_bytes
    assert type(msgspec.to_builtins(settings)["cache_bytes"]) is int


def test_caches_give_up_the_share_of_the_budget_that_connections_take(monkeypatch):
    monkeypatch.setattr(memory, "anonymous_bytes", lambda: 500)
    pool, connection_bytes = CachePool(800, list), Mock()
    caches = memory.CacheGovernor(1000, pool, connection_bytes)
    for connection_bytes.return_value, limit in ((100, 800), (250, 600), (5000, 100), (0, 800)):
        caches.poll()
        assert pool.limit_bytes == limit


@pytest.mark.parametrize(("connection_bytes", "collections"), [(0, 1), (99_000, 0)])
def test_growth_by_connections_causes_no_collection(monkeypatch, connection_bytes, collections):
    monkeypatch.setattr(gc, "collect", collect := Mock())
    monkeypatch.setattr(memory, "trim_heap", Mock())
    monkeypatch.setattr(memory, "_allocated", lambda: (1000, 1000))
    reclaimer = MemoryReclaimer(0.0, connection_bytes=lambda: connection_bytes)
    monkeypatch.setattr(memory, "_allocated", lambda: (1000, 100_000))
    monkeypatch.setattr(memory, "resident_bytes", lambda: 1 << 60)
    reclaimer.poll(RECLAIM_INTERVAL_S)
    assert collect.call_count == collections
