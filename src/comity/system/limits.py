"""The CPUs and memory that this process may use: the machine's, or less if a cgroup limits them.

A container or a systemd unit sees all of the host's CPUs and memory, but is throttled or killed at the limits
of its cgroup (v1 or v2) and of that cgroup's ancestors.
"""

import math
import os
import re
from collections.abc import Iterator, MutableMapping
from pathlib import Path, PurePosixPath

PROC_SELF = Path("/proc/self")
FULL_CACHES_MEMORY_BYTES = 1 << 30
"""With at least this much memory, caches have their full default sizes."""
MIN_CACHE_BYTES = 1 << 20
MAX_BLAS_THREADS = 4
"""More threads hardly speed up the product of a matrix and a vector, which is bound by memory."""


def usable_cpus() -> int:
    """Return the number of CPUs that this process can keep busy. A fractional quota is rounded up."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for cgroup in _cgroups("cpu"):
        found = _numbers(cgroup / "cpu.max") or [
            *_numbers(cgroup / "cpu.cfs_quota_us"),
            *_numbers(cgroup / "cpu.cfs_period_us"),
        ]
        if len(found) == 2:  # The quota and its period. Without a limit, the quota is "max" or -1.
            counts.append(math.ceil(found[0] / found[1]))
    return min(counts)


def usable_memory_bytes() -> int:
    """Return the memory that this process may use before it is throttled or killed."""
    sizes = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for cgroup in _cgroups("memory"):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            sizes += _numbers(cgroup / name)
    return min(sizes)


def scaled_cache_bytes(full_bytes: int, memory_bytes: int = 0) -> int:
    """Return a cache's default size: `full_bytes`, reduced in proportion if memory is scarce."""
    scaled = full_bytes * (memory_bytes or usable_memory_bytes()) // FULL_CACHES_MEMORY_BYTES
    return min(full_bytes, max(MIN_CACHE_BYTES, scaled))


def limit_blas_threads(environment: MutableMapping[str, str]) -> None:
    """Configure NumPy's BLAS before it is imported, unless the environment already does.

    By default it starts a thread for each of the host's CPUs, and those spin for a while after each product.
    That takes CPU time from the event loop, and can exhaust the quota of a cgroup.
    """
    environment.setdefault("OPENBLAS_NUM_THREADS", str(min(usable_cpus(), MAX_BLAS_THREADS)))
    environment.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")  # The minimum: 2**4 processor cycles.


def _cgroups(controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroups that may have this controller, and their ancestors."""
    own: dict[str, PurePosixPath] = {}
    for line in _text(PROC_SELF / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in _text(PROC_SELF / "mountinfo").splitlines():
        mount, _, source = line.partition(" - ")
        kind, options = source.partition(" ")[0], source.rpartition(" ")[2].split(",")
        if kind not in own or (kind == "cgroup" and controller not in options):
            continue
        root, mount_point = map(_unescape, mount.split(" ")[3:5])
        # A container may see only its own cgroup, mounted as the root, under a path that names the host's.
        below = own[kind].relative_to(root) if own[kind].is_relative_to(root) else PurePosixPath()
        for each in (below, *below.parents):
            yield Path(mount_point, each)


def _unescape(path: str) -> str:
    """Decode the octal escapes with which mountinfo writes spaces and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)


def _numbers(path: Path) -> list[int]:
    """Return the positive numbers in a file."""
    return [int(word) for word in _text(path).split() if word.isdigit() and int(word)]


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
