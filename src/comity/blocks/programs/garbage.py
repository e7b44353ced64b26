"""Keeps the garbage collector from running finalizers at moments that no seed decides."""

from __future__ import annotations

import asyncio
import gc
import itertools
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from comity.blocks.programs.hooks import skip_finalizer

EVENTS_PER_COLLECTION = 50_000
RUNS_PER_FULL_COLLECTION = 8
"""Freezing resets the collector's counters, so in a series of runs it would never free an old cluster."""
_runs = itertools.count(1)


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
