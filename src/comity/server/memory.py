"""Tunes Python's garbage collector and the C allocator for a server process."""

from __future__ import annotations

import gc
import sys
import time

from comity.system.calls import heap_bytes, resident_bytes, set_malloc_thresholds, trim_heap

TRIM_THRESHOLD_BYTES = 64 << 20
"""The amount of freed memory that malloc keeps instead of returning it to the system."""
MMAP_THRESHOLD_BYTES = 32 << 20
"""The smallest allocation that gets its own mmap. This is the largest value that glibc allows."""
RECLAIM_INTERVAL_S = 20.0
"""The shortest time between two passes of `MemoryReclaimer`."""
RECLAIM_TIME_SHARE = 0.002
"""The largest share of the time that those passes may take."""
RECLAIM_GROWTH = 1.05
"""The factor by which memory use must have grown for a pass to do anything."""


def tune_gc() -> None:
    """Freeze the objects created at startup and make collections rare, because each one pauses the loop."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 2, 250)


def keep_freed_memory() -> None:
    """Make malloc reuse large freed blocks instead of returning them to the kernel.

    The kernel zeroes fresh pages, which costs more than copying a stored value into them.
    """
    set_malloc_thresholds(TRIM_THRESHOLD_BYTES, MMAP_THRESHOLD_BYTES)


class MemoryReclaimer:
    """Frees the memory that a long-running process would otherwise keep.

    Python starts a full collection by counting objects, which in a steady state almost never happens. Old
    objects with reference cycles, such as a dropped replica with its log and cache, would then stay. And
    each of malloc's per-thread arenas keeps the most memory that it has ever needed. A process whose memory
    does not grow is never paused.
    """

    def __init__(self, now_s: float) -> None:
        self._due_s = now_s + RECLAIM_INTERVAL_S
        self._allocated = _allocated()
        """The result of `_allocated` after the last collection."""
        self._resident_bytes = resident_bytes()
        """The size of the process after the heap was last trimmed."""

    def poll(self, now_s: float) -> None:
        """If a pass is due at this monotonic time, collect garbage and trim the heap as far as needed."""
        if now_s < self._due_s:
            return
        began_s = time.thread_time()
        if any(now > RECLAIM_GROWTH * then for now, then in zip(_allocated(), self._allocated, strict=True)):
            gc.collect()
            self._allocated = _allocated()
        if resident_bytes() > RECLAIM_GROWTH * self._resident_bytes:
            trim_heap()
            self._resident_bytes = resident_bytes()
        self._due_s = now_s + max(RECLAIM_INTERVAL_S, (time.thread_time() - began_s) / RECLAIM_TIME_SHARE)


def _allocated() -> tuple[int, int]:
    """Return the number of Python's memory blocks, and the bytes that malloc has handed out."""
    return sys.getallocatedblocks(), heap_bytes()[0]
