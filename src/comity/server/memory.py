"""Tunes Python's garbage collector and the C allocator for a server process."""

from __future__ import annotations

import gc

from comity.system.calls import set_malloc_thresholds

TRIM_THRESHOLD_BYTES = 64 << 20
"""The amount of freed memory that malloc keeps instead of returning it to the system."""
MMAP_THRESHOLD_BYTES = 32 << 20
"""The smallest allocation that gets its own mmap. This is the largest value that glibc allows."""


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
