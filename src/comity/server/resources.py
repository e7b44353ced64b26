"""Measures a node's CPU, memory and disk usage for status reports."""

import shutil
import time
from collections.abc import Callable

from comity.node.status.cluster import Resources
from comity.system.calls import cpu_wait_ns, resident_bytes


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
            lacked_ns=cpu_wait_ns(),
            memory_bytes=resident_bytes(),
            disk_bytes=disk.total if disk is not None else 0,
            disk_free_bytes=disk.free if disk is not None else 0,
            certificate_ends_s=int(ends_s()),
        )

    return read
