"""Samples memory and disk use during the soak test, and decides whether they stay flat."""

import json
import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.machine import resident_bytes

WARM_UP = 0.25
"""The fraction of the run that is not judged."""
MIN_JUDGED_S = 600.0
"""In a shorter run, the logs and the allocator's arenas are still filling after the warm-up."""
MIN_SAMPLES = 3
"""The number of samples that each of the two compared periods needs."""
GROWTH, SLACK_BYTES = 0.1, 8 << 20
"""A series is flat if it grows by at most this fraction plus this many bytes. The slack covers the log, which
grows and is truncated in turn, and the varying number of shards.
"""


class Trend(NamedTuple):
    """The medians of the first and the last third of the time after the warm-up, in bytes."""

    early: float
    late: float

    @property
    def flat(self) -> bool:
        return self.late <= (1 + GROWTH) * self.early + SLACK_BYTES


def trend(samples: list[tuple[float, int]], duration_s: float) -> Trend | None:
    """Return the trend of (seconds since the start, bytes) samples, or None if there are too few."""
    third_s = (1 - WARM_UP) * duration_s / 3
    early = [size for at_s, size in samples if 0 <= at_s - WARM_UP * duration_s < third_s]
    late = [size for at_s, size in samples if at_s >= duration_s - third_s]
    return Trend(median(early), median(late)) if min(len(early), len(late)) >= MIN_SAMPLES else None


class Samples:
    """Named series of (seconds since the start, bytes)."""

    def __init__(self) -> None:
        self.series: defaultdict[str, list[tuple[float, int]]] = defaultdict(list)

    def add_memory(self, name: str, at_s: float, pid: int | None) -> None:
        """Sample the resident memory of a process, if it is running."""
        samples = self.series[f"{name} memory"]
        with suppress(OSError):
            if pid is not None and (size := resident_bytes(pid)):
                samples.append((at_s, size))

    def add_disk(self, name: str, at_s: float, directory: Path) -> None:
        """Sample the total size of a data directory, except the audit log, which may grow to 1 GiB."""
        total = 0
        for parent, folders, files in os.walk(directory):
            folders[:] = [name for name in folders if name != "audit"]
            for file in files:
                with suppress(FileNotFoundError):
                    total += Path(parent, file).stat().st_size
        self.series[f"{name} disk"].append((at_s, total))

    def save(self, path: Path) -> None:
        """Replace `path` with the series as JSON. A reader never sees a partial file."""
        partial = path.with_suffix(".tmp")
        partial.write_text(json.dumps(self.series))
        partial.replace(path)
