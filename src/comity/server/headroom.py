"""Detects a nearly full disk early, while RocksDB still has enough space to process deletions."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass

CHECK_BYTES = 256 << 10
"""The free space is checked each time the write-ahead log has grown by this much."""
RESUME_BYTES = 1 << 20
"""The extra free space that is required before writes resume, so that the state does not flap."""


@dataclass(eq=False)
class Headroom:
    """Compares the free space of a data directory with what flushing and compacting need."""

    path: str
    needed_bytes: Callable[[], int]
    """Returns the free bytes that flushing and compacting currently need."""
    _unchecked_bytes: int = 0

    def on_wal_written(self, size: int) -> str:
        """Count `size` bytes written to the WAL, and check the free space after every `CHECK_BYTES`. Return
        why writes must be rejected, or "" if there is enough space or no check was due.
        """
        self._unchecked_bytes += size
        if self._unchecked_bytes < CHECK_BYTES:
            return ""
        self._unchecked_bytes = 0
        return self.low_space_reason()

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
