"""Measures a wait for child processes, without the time in which the machine kept them from running.

A limit in real time fails on an overloaded machine although the processes only need their turn. A limit that
restarts whenever they use the CPU would never end for a process that loops. So a wait is charged for the time
in which this process and its descendants ran or slept, and not for their time in the scheduler's queue or the
machine's waits for its disks. Linux reports both in /proc. Elsewhere, a stopwatch shows real time.
"""

import os
import threading
import time
from dataclasses import dataclass

from comity.units import SECOND_NS

SAMPLE_S = 0.25
"""Reading /proc takes a few milliseconds, so it happens at most this often."""
SLOWEST_RATE = 0.1
"""At least this share of real time counts, so that every wait ends."""


class Stopwatch:
    """Starts when it is created. It never runs faster than real time, and threads may share it.

    Read it about once a second or more often, because a process that has exited takes its figures with it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sample = take_sample()
        self._began_s = self._sample.at_s
        self._starved_s = 0.0

    def elapsed_s(self) -> float:
        """Return the seconds that count. The figure can be too high by up to `SAMPLE_S`."""
        with self._lock:
            if time.monotonic() - self._sample.at_s >= SAMPLE_S:
                earlier, self._sample = self._sample, take_sample()
                self._starved_s += starved_s(earlier, self._sample)
            return time.monotonic() - self._began_s - self._starved_s


@dataclass(frozen=True)
class ThreadTimes:
    """How long a thread has run on a CPU, and how long it has waited for one."""

    running_s: float = 0.0
    queued_s: float = 0.0


@dataclass(frozen=True)
class Sample:
    """The kernel's counters at one monotonic time."""

    at_s: float
    threads: dict[str, ThreadTimes]
    """The threads of this process and its descendants, by ID."""
    disk_wait_s: float
    """How long any process on the machine has waited for a disk. The kernel has no figure for each."""


def starved_s(earlier: Sample, later: Sample) -> float:
    """Return how much of the time between two samples does not count."""
    real_s = later.at_s - earlier.at_s
    running_s = queued_s = 0.0
    for thread, times in later.threads.items():
        before = earlier.threads.get(thread, ThreadTimes())
        running_s += max(0.0, times.running_s - before.running_s)
        queued_s += max(0.0, times.queued_s - before.queued_s)
    # The delays of threads that take turns add up. Those of threads that are busy side by side overlap.
    busy_threads = max(1.0, (running_s + queued_s) / real_s)
    lost_s = max(queued_s / busy_threads, later.disk_wait_s - earlier.disk_wait_s)
    return min(lost_s, real_s * (1 - SLOWEST_RATE))


def take_sample() -> Sample:
    """Read the counters. Those that the system lacks stay at zero."""
    threads = {}
    processes = [str(os.getpid())]
    while processes:
        tasks = f"/proc/{processes.pop()}/task"
        for thread in _names_in(tasks):
            processes += _read(f"{tasks}/{thread}/children").split()
            if fields := _read(f"{tasks}/{thread}/schedstat").split():
                threads[thread] = ThreadTimes(int(fields[0]) / SECOND_NS, int(fields[1]) / SECOND_NS)
    disk_wait_us = _read("/proc/pressure/io").partition("total=")[2].partition("\n")[0]
    return Sample(time.monotonic(), threads, int(disk_wait_us or 0) / 1e6)


def _names_in(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []


def _read(path: str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode()
    except OSError:
        return ""
