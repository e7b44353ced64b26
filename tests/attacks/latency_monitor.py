"""Measures whether nodes stay responsive during an attack."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.real_nodes import NodeProcess, Nodes

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PAUSE_S = 0.02


def cpu_time_s(node: NodeProcess, with_kernel: bool = True) -> float:
    """Return the CPU time that the node has used since it started."""
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12]) * with_kernel) / TICKS_PER_S


def queued_s(thread: str) -> float:
    """Return how long a thread has waited in the scheduler's run queue. `thread` is its name under /proc."""
    return int(Path(f"/proc/{thread}/schedstat").read_text().split()[1]) / 1e9


class LatencyMonitor(threading.Thread):
    """A thread that pings a node continuously and records its worst delays.

    `stalled_s` is the most CPU time that the node spent in user mode while a ping was pending. Neither other
    load affects it, nor the cost of fresh memory pages, which varies widely in a virtual machine. `silent_s`
    also includes the kernel's time, and time blocked on anything other than the CPU, such as the disk.
    """

    def __init__(self, node: NodeProcess) -> None:
        super().__init__(daemon=True)
        self.node = node
        self.stalled_s = 0.0
        self.silent_s = 0.0
        self.over = threading.Event()

    def run(self) -> None:
        """Ping until `over` is set or the node stops answering."""
        threads = str(self.node.process.pid), "thread-self"
        with suppress(OSError):
            connection = self.node.connect()
            while not self.over.is_set():
                began_s, computed = time.monotonic(), cpu_time_s(self.node, with_kernel=False)
                queued = sum(map(queued_s, threads))
                if connection("PING") not in {b"PONG", "PONG"}:
                    return
                waited_s = time.monotonic() - began_s
                computed = cpu_time_s(self.node, with_kernel=False) - computed
                self.stalled_s = max(self.stalled_s, min(waited_s, computed))
                self.silent_s = max(self.silent_s, waited_s - (sum(map(queued_s, threads)) - queued))
                time.sleep(PAUSE_S)
            connection.close()


@contextmanager
def assert_unharmed(nodes: Nodes, max_mb: int, stall_s: float = 1.5) -> Iterator[None]:
    """Assert that every node survives the block, within the given peak memory and stall time."""
    monitors = [LatencyMonitor(node) for node in nodes.all]
    for monitor in monitors:
        monitor.start()
    yield
    for monitor in monitors:
        monitor.over.set()
        monitor.join()
        assert (peak_mb := monitor.node.peak_memory_mb()) < max_mb, f"peak memory was {peak_mb} MB"
        assert monitor.stalled_s < stall_s, (
            f"node {monitor.node.number} was silent for {monitor.stalled_s:.2f} s"
        )
