"""Measures a node's CPU, memory and disk usage for status reports."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable

from comity.node.status.cluster import Resources
from comity.observe.process import resident_bytes


def resource_reader(path: str, ends_s: Callable[[], float]) -> Callable[[], Resources]:
    """Return a function that samples the node's resource usage.

    `path` is the data directory, or "" for none. `ends_s` returns the TLS certificate's expiry time in Unix
    seconds, or 0 without TLS.
    """

    def read() -> Resources:
        try:
            disk = shutil.disk_usage(path) if path else None
        except OSError:
            disk = None
        return Resources(
            spent_ns=time.process_time_ns(),
            lacked_ns=_cpu_wait_ns(),
            memory_bytes=resident_bytes(),
            disk_bytes=disk.total if disk is not None else 0,
            disk_free_bytes=disk.free if disk is not None else 0,
            certificate_ends_s=int(ends_s()),
        )

    return read


def _cpu_wait_ns() -> int:
    """Return the total time that the main thread was runnable but waiting for a CPU, or 0 if unknown."""
    try:
        with open("/proc/self/schedstat", encoding="ascii") as file:
            return int(file.read().split()[1])
    except (OSError, IndexError, ValueError):
        return 0
