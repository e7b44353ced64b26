"""The task that keeps a node within its memory budget, and frees memory without long pauses."""

import asyncio
import gc
from collections.abc import Callable, Iterable

from comity.server.config import ServerConfig
from comity.server.driver import AsyncioDriver
from comity.server.memory import GOVERNOR_INTERVAL_S, RECLAIM_INTERVAL_S, CacheGovernor, MemoryReclaimer
from comity.server.memory_budget import BLOCK_CACHE_BYTES

VALUES_PER_STEP = 2000
"""Freeing this many cached values takes under a millisecond."""
MIN_YOUNG_OBJECTS = 200
"""Fewer new objects are not worth a collection."""


class SlowRelease:
    """Frees evicted values over several iterations of the event loop, unless memory `is_short`.

    It keeps only the latest eviction, so a long turn cannot pile them up.
    """

    def __init__(
        self, call_soon: Callable[[Callable[[], None]], object], is_short: Callable[[], bool]
    ) -> None:
        self._call_soon, self._is_short = call_soon, is_short
        self._values: list[object] = []

    def keep(self, values: Iterable[object]) -> None:
        """Refer to `values` until their turn comes."""
        if not self._values:
            self._call_soon(self._step)
        self._values = [] if self._is_short() else list(values)

    def _step(self) -> None:
        del self._values[-VALUES_PER_STEP:]
        if self._values:
            self._call_soon(self._step)


def collect_young() -> bool:
    """Collect the young generations if there are new objects, and return whether there were.

    Python waits for a surplus of 10,000 objects (see `tune_gc`), which suits a busy node. Under a light load
    they are seconds old by then and no longer in the processor's caches, so the pause takes 15 ms or more.
    """
    surplus, collections, _ = gc.get_count()
    if surplus < MIN_YOUNG_OBJECTS:
        return False
    gc.collect(1 if collections else 0)
    return True


async def manage_memory(
    driver: AsyncioDriver, settings: ServerConfig, connection_bytes: Callable[[], int]
) -> None:
    """Resize the caches and free unused memory, until the task is cancelled."""
    loop, host, budget = asyncio.get_running_loop(), driver.host, settings.budget
    extension, bounds = host.context.timeout_extension, host.context.bounds
    block_cache_bytes = budget.cache_bytes(settings.block_cache_bytes, BLOCK_CACHE_BYTES)
    caches = CacheGovernor(budget.total_bytes, host.cache_pool, connection_bytes)
    reclaimer = MemoryReclaimer(
        loop.time(),
        lambda elements: driver.deliver(extension.on_progress, elements),
        lambda: host.cache_pool.used_bytes + bounds.flush_bytes,
        block_cache_bytes + bounds.log_bytes + bounds.unflushed_bytes,
        connection_bytes,
    )

    def make_room(arguments: int, size: int) -> None:
        if caches.make_room(arguments, size):
            driver.deliver(host.jobs.sync_soon)  # This frees the memtable and applied log entries.

    # Not in the middle of a turn.
    extension.request_listeners.append(lambda count, size: loop.call_soon(make_room, count, size))
    extension.long_turn_listeners.append(caches.on_long_turn)
    host.context.memory.free_listeners.append(caches.on_freed)
    host.factory.erasure_listeners.append(reclaimer.on_dropped)
    host.cache_pool.on_evicted = SlowRelease(loop.call_soon, lambda: caches.is_reduced).keep
    while True:
        pause_s = min(caches.poll(), RECLAIM_INTERVAL_S / 4)
        await asyncio.sleep(GOVERNOR_INTERVAL_S if collect_young() else pause_s)
        reclaimer.poll(loop.time(), caches.is_tight, host.context.memory.has_large_requests)
        await asyncio.sleep(0)  # Requests go between the two pauses.
