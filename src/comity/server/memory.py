"""Tunes Python's garbage collector and the C allocator for a server process."""

from __future__ import annotations

import ctypes
import gc

TRIM_THRESHOLD_BYTES = 64 << 20
"""The amount of freed memory that malloc keeps instead of returning it to the system."""
MMAP_THRESHOLD_BYTES = 32 << 20
"""The smallest allocation that gets its own mmap. This is the largest value that glibc allows."""

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""glibc's `mallopt` parameter numbers M_TRIM_THRESHOLD and M_MMAP_THRESHOLD."""


def tune_gc() -> None:
    """Freeze the objects created at startup and make collections rare, because each one pauses the loop."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 2, 250)


def keep_freed_memory() -> None:
    """Make malloc reuse large freed blocks instead of returning them to the kernel.

    The kernel zeroes fresh pages, which costs more than copying a stored value into them.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # Only some allocators have mallopt.
        mallopt(_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
