"""Process and machine statistics, read from Linux's /proc."""

import os
import platform
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def cpu_seconds(pids: Iterable[int], *, with_children: bool = False) -> float:
    """Return the user and system CPU time of the processes. `with_children` adds that of their exited
    children.
    """
    total = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total += sum(map(int, fields[11 : 15 if with_children else 13]))
    return total / TICKS_PER_SECOND


def busy(since: tuple[int, int] = (0, 0)) -> tuple[float, tuple[int, int]]:
    """Return the machine's CPU utilization since an earlier sample, and a new sample for the next call."""
    fields = [int(field) for field in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    worked, total = sum(fields) - fields[3] - fields[4], sum(fields)
    return (worked - since[0]) / max(1, total - since[1]), (worked, total)


def resident_bytes(pid: int) -> int:
    """Return the resident set size of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES


def peak_resident_bytes(pid: int) -> int:
    """Return the largest resident set size that a process has had, or 0 if it has exited and is a zombie."""
    _, found, rest = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")
    return int(rest.split()[0]) * 1024 if found else 0


def facts() -> dict[str, Any]:
    """Return the hardware and software details that benchmark results depend on."""
    processor = "unknown"
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            processor = line.partition(":")[2].strip()
            break
    memory = int(Path("/proc/meminfo").read_text().split()[1]) * 1024
    return {
        "processor": processor,
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(memory / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load_average_before": [round(load, 2) for load in os.getloadavg()],
    }


def first_line_of(*command: str) -> str:
    """Return the first line of a command's output, such as a version, or "" if it cannot be run."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return (done.stdout or done.stderr).strip().partition("\n")[0]
