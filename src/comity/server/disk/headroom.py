"""Detects a nearly full disk early, while RocksDB still has enough space to process deletions."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass

RESUME_BYTES = 1 << 20
"""The extra free space that is required before writes resume, so that the state does not flap."""


@dataclass(eq=False)
class Headroom:
    """Compares the free space of a data directory with what flushing and compacting need."""

    path: str
    needed_bytes: Callable[[], int]
    """Returns the free bytes that flushing and compacting currently need."""

    def low_space_reason(self, resuming: bool = False) -> str:
        """Return why the node must reject writes that add data, or "" if there is enough space."""
        try:
            free = shutil.disk_usage(self.path).free
        except OSError:
            return ""  # The next write reports what is wrong with the directory.
        needed = self.needed_bytes() + (RESUME_BYTES if resuming else 0)
        if free >= needed:
            return ""
        return f"the disk is nearly full: {free >> 20} MB are free, and compaction needs {needed >> 20} MB"
