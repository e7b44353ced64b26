"""Lets the garbage collector run finalizers only at moments that the seed decides."""

import asyncio
import gc
import itertools
import math
import random
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from comity.blocks.programs.core.hooks import skip_finalizer
from comity.simulator.runtime.event_loop import EventLoop
from comity.units import SECOND_NS

EVENTS_PER_COLLECTION = 50_000
"""At most. It bounds the memory of a busy run."""
LONGEST_GAP_NS = 30 * SECOND_NS
"""Between collections. A finalizer does harm when it comes late, but only if the test is still running."""
RUNS_PER_FULL_COLLECTION = 8
"""Freezing resets the collector's counters, so in a series of runs it would never free an old cluster."""
_runs = itertools.count(1)


class Collector:
    """Collects at seeded times, so that what a process has dropped is finalized while it still runs."""

    def __init__(self, world: EventLoop, source: random.Random | None = None) -> None:
        """Without `source`, only the number of events counts."""
        self._world, self._random = world, source
        self._plan()

    def _plan(self) -> None:
        self._due_event = self._world.event_count + EVENTS_PER_COLLECTION
        self._due_ns = self._world.now_ns + (
            self._random.random() * LONGEST_GAP_NS if self._random else math.inf
        )

    def collect_if_due(self) -> None:
        """Call it between callbacks."""
        if self._world.now_ns > self._due_ns or self._world.event_count > self._due_event:
            self._plan()
            gc.collect()


def bury(remains: list[object]) -> None:
    """Free what killed processes have left, and run none of its `finally` blocks. Call it at a run's end.

    Keeping it for ever would also keep each cluster that it refers to. A killed coroutine can hold other
    generators anywhere, as in a context manager, so this covers all that the run has left suspended.
    """
    if remains:
        coroutines = [each.get_coro() for each in remains if isinstance(each, asyncio.Task)]
        for each in (*coroutines, *gc.get_objects()):
            if type(each) in (CoroutineType, GeneratorType, AsyncGeneratorType):
                skip_finalizer(each)
        remains.clear()


@contextmanager
def collected_on_request() -> Iterator[None]:
    """Let only `gc.collect` collect, and only objects from within the block, not those of an earlier test."""
    if next(_runs) % RUNS_PER_FULL_COLLECTION == 0:
        gc.collect()
    was_enabled = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)  # A simulated connection is no resource.
            yield
    finally:
        gc.unfreeze()
        if was_enabled:
            gc.enable()
