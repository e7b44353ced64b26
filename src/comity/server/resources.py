"""What a node takes of its machine, for whoever looks at the cluster."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable

from comity.node.status.cluster import Resources
from comity.observe.process import resident_bytes


def resources_of(path: str, ends_s: Callable[[], float]) -> Callable[[], Resources]:
    """path: where the node has its data, "" for nowhere. ends_s: when its certificate ends, 0 for none."""

    def read() -> Resources:
        try:
            disk = shutil.disk_usage(path) if path else None
        except OSError:
            disk = None
        return Resources(
            spent_ns=time.process_time_ns(),
            lacked_ns=_lacked_ns(),
            memory_bytes=resident_bytes(),
            disk_bytes=disk.total if disk is not None else 0,
            disk_free_bytes=disk.free if disk is not None else 0,
            certificate_ends_s=int(ends_s()),
        )

    return read


def _lacked_ns() -> int:
    """How long the first thread of this process could have gone on, and had no processor."""
    try:
        with open("/proc/self/schedstat", encoding="ascii") as file:
            return int(file.read().split()[1])
    except (OSError, IndexError, ValueError):
        return 0
