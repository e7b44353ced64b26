"""Measures the CPU time, memory and disk that the processes of one step use."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import redis

from benchmarks.machine import TICKS_PER_SECOND, cpu_seconds, peak_resident_bytes
from benchmarks.sizing.report import Measurement, Memory
from comity.chaos.cluster import Node
from comity.node.groups.space_reclaimer import INTERVAL_NS
from comity.ops.processes import ProcessFailed, ServerProcess, wait_until
from comity.units import SECOND_NS

POLL_S, DISK_POLL_S = 0.05, 0.5
IDLE_CORES, IDLE_S = 0.2, (INTERVAL_NS + SECOND_NS) / SECOND_NS
"""The nodes are idle if they use less CPU than this for longer than they take to notice reclaimable space."""


class Meter:
    """Samples processes and a directory from its creation on, whenever the step waits.

    `budgets` has the memory budget of each process, and the caller adds those that it starts later.
    """

    def __init__(self, budgets: Mapping[ServerProcess, int], directory: Path, timeout_s: float) -> None:
        self._budgets, self._directory, self._timeout_s = budgets, directory, timeout_s
        self._peaks: dict[str, Memory] = {}
        self._tools_before, self._threads_before = self._tool_seconds(), self._rocksdb_seconds()
        self._tools, self._threads = dict(self._tools_before), dict(self._threads_before)
        self._disk_before = self._peak_disk_bytes = size_of(directory)
        self._cpu_before_s, self._written_before = self._cpu_seconds(), self._written_bytes()
        for pid in self._running():
            with suppress(OSError):  # Without the reset, the peak includes the earlier steps.
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        self._began_s = self._disk_sampled_s = time.perf_counter()

    def result(self, keys: int, step: str) -> Measurement:
        """Return what the step has used so far."""
        seconds = time.perf_counter() - self._began_s
        self._sample_storage()
        self.sample()
        return Measurement(
            keys,
            step,
            seconds,
            memory=dict(self._peaks),
            cpu_seconds=self._cpu_seconds() - self._cpu_before_s,
            tool_cpu_seconds=sum(self._tools.values()) - sum(self._tools_before.values()),
            rocksdb_cpu_seconds=sum(self._threads.values()) - sum(self._threads_before.values()),
            disk_growth_bytes=self._peak_disk_bytes - self._disk_before,
            written_bytes=self._written_bytes() - self._written_before,
        )

    def sample(self) -> None:
        """Record the peaks. Raise `ProcessFailed` if a node has exited by itself."""
        for process, budget_bytes in self._budgets.items():
            if isinstance(process, Node) and process.should_run:
                process.expect_running()
            if (pid := process.pid) is not None:
                before = self._peaks.get(process.name, Memory(0, 0)).peak_bytes
                self._peaks[process.name] = Memory(max(before, peak_resident_bytes(pid)), budget_bytes)
        self._tools |= self._tool_seconds()
        if time.perf_counter() > self._disk_sampled_s + DISK_POLL_S:
            self._sample_storage()

    def wait(self, what: str, condition: Callable[[], object], pause_s: float = POLL_S) -> None:
        """Sample until a condition holds. A failed request means that it does not hold yet."""

        def holds() -> object:
            self.sample()
            try:
                return condition()
            except redis.RedisError, OSError:
                return False

        wait_until(holds, self._timeout_s, what, pause_s)

    def wait_until_idle(self) -> float:
        """Wait until the nodes have finished their background work, and return how long that took."""
        began_s = busy_s = time.perf_counter()
        while time.perf_counter() < busy_s + IDLE_S:
            if busy_s > began_s + self._timeout_s:
                raise ProcessFailed("the nodes did not become idle")
            before_s = self._cpu_seconds()
            time.sleep(1.0)
            if self._cpu_seconds() - before_s > IDLE_CORES:
                busy_s = time.perf_counter()
            self.sample()
        return busy_s - began_s

    def _sample_storage(self) -> None:
        self._threads |= self._rocksdb_seconds()
        self._peak_disk_bytes = max(self._peak_disk_bytes, size_of(self._directory))
        self._disk_sampled_s = time.perf_counter()

    def _running(self) -> dict[int, ServerProcess]:
        return {pid: process for process in self._budgets if (pid := process.pid) is not None}

    def _cpu_seconds(self) -> float:
        """Return the CPU time so far of this process and of all that it has started, running or not."""
        return cpu_seconds([*self._running(), os.getpid()], with_children=True)

    def _written_bytes(self) -> int:
        """Return what the same processes have written to files."""
        texts = [Path(f"/proc/{pid}/io").read_text() for pid in (*self._running(), os.getpid())]
        return sum(int(text.partition("\nwrite_bytes:")[2].split()[0]) for text in texts)

    def _tool_seconds(self) -> dict[int, float]:
        tools = [pid for pid, process in self._running().items() if not isinstance(process, Node)]
        return {pid: cpu_seconds([pid], with_children=True) for pid in tools}

    def _rocksdb_seconds(self) -> dict[str, float]:
        """Return the CPU time of each of RocksDB's threads."""
        found = {}
        for pid in self._running():
            with suppress(OSError):
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    name, _, fields = (thread / "stat").read_text().rpartition(")")
                    if "(rocksdb" in name:
                        found[thread.name] = sum(map(int, fields.split()[11:13])) / TICKS_PER_SECOND
        return found


def size_of(directory: Path) -> int:
    """Return the disk space that a directory's files occupy. Hard links count once."""
    sizes = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                found = Path(folder, name).stat()
                sizes[found.st_ino] = found.st_blocks * 512
    return sum(sizes.values())
