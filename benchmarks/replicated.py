"""A replicated counter in three processes, with comity and with PySyncObj.

python -m benchmarks.replicated rates [--seconds S]   calls a second, for 1 and 64 blocking callers
python -m benchmarks.replicated growth [--calls N]    memory, disk and the time to start as calls accumulate
python -m benchmarks.replicated pauses [--orders N]   the longest calls and peak memory during a snapshot

The callers run in the leader's process. CPU time is that of all three processes. `pauses` uses one process.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import programs, replicated_pauses
from benchmarks.systems import PYSYNCOBJ
from comity.chaos.ports import free_ports
from comity.units import MIB

NODES = (1, 2, 3)
SYSTEMS = {
    "comity": "fsync on a majority before each call returns",
    "pysyncobj": "never: its defaults keep the log in memory",
    "pysyncobj-tuned": "only at a clean exit: a memory-mapped journal, with batching off",
}
"""Each system -> when it syncs its log."""


class Cluster:
    """Three processes of `replicated_node.py`."""

    def __init__(self, system: str, directory: str) -> None:
        self.directory = directory
        packages = "" if system == "comity" else str(programs.python_package(PYSYNCOBJ))
        peers = [f"127.0.0.1:{port}" for port in free_ports(len(NODES))]
        program = str(Path(__file__).with_name("replicated_node.py"))
        self._command = [sys.executable, "-P", program, system, packages, directory, ",".join(peers)]
        self.processes: dict[int, subprocess.Popen[str]] = {}

    def start(self, node: int) -> None:
        """Start a process."""
        self.processes[node] = subprocess.Popen(
            [*self._command, str(node)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def kill(self, *nodes: int) -> None:
        """Kill processes, all at once."""
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).communicate()

    def ask(self, node: int, *request: object) -> Any:
        """Have a process run one of its functions, and return the result."""
        process = self.processes[node]
        assert process.stdin is not None
        assert process.stdout is not None
        print(json.dumps(request), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    def leader(self) -> int:
        """Wait until every process has completed a call, and return the leader."""
        while True:
            if leaders := [node for node in NODES if self.ask(node, "leads")]:
                return leaders[0]

    def cpu_s(self) -> float:
        """Return the CPU time of all processes."""
        return float(sum(self.ask(node, "cpu_s") for node in NODES))


@contextmanager
def running(system: str) -> Iterator[Cluster]:
    """Start a cluster, and kill it at the end."""
    with tempfile.TemporaryDirectory(prefix="comity-bench-") as directory:
        cluster = Cluster(system, directory)
        try:
            for node in NODES:
                cluster.start(node)
            yield cluster
        finally:
            cluster.kill(*cluster.processes)


def rates(seconds: float) -> None:
    """Print the rate and the cost of calls for each system."""
    print("| System | Callers | Calls/s | CPU µs per call | Syncs its log |\n|---|---|---|---|---|")
    for system, syncs in SYSTEMS.items():
        with running(system) as cluster:
            for callers in (1, 64):
                leader, cpu_s = cluster.leader(), cluster.cpu_s()
                calls, elapsed_s = cluster.ask(leader, "call_from_threads", callers, seconds)
                cost_us = (cluster.cpu_s() - cpu_s) / calls * 1e6
                print(
                    f"| {system} | {callers} | {calls / elapsed_s:,.0f} | {cost_us:,.0f} | {syncs} |",
                    flush=True,
                )


def growth(calls: int, steps: int = 10) -> None:
    """Print the size of node 1, which runs throughout, and how long node 3 takes from `kill -9` to a call."""
    print("| Calls | Memory MiB | Disk MiB | Stream entries | Start s | Start CPU s |")
    print("|---|---|---|---|---|---|")
    with running("comity") as cluster:
        cluster.leader()
        for step in range(1, steps + 1):
            cluster.ask(1, "call_in_waves", calls // steps, 64)
            memory, entries = cluster.ask(1, "memory_bytes"), cluster.ask(1, "stream_entries")
            disk = cluster.ask(1, "disk_bytes")
            cluster.kill(3)
            began_s = time.monotonic()
            cluster.start(3)
            total = cluster.ask(3, "total")
            start_s, cpu_s = time.monotonic() - began_s, cluster.ask(3, "cpu_s")
            if total != step * (calls // steps):
                sys.exit(f"the counter is {total} after {step * (calls // steps)} calls")
            sizes = f"{memory / MIB:.0f} | {disk / MIB:.0f} | {entries}"
            print(f"| {total:,} | {sizes} | {start_s:.1f} | {cpu_s:.1f} |", flush=True)


def main() -> None:
    """Run the benchmark that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("benchmark", choices=("rates", "growth", "pauses"))
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--calls", type=int, default=1_000_000)
    parser.add_argument("--orders", type=int, default=175_000)
    options = parser.parse_args()
    if options.benchmark == "rates":
        rates(options.seconds)
    elif options.benchmark == "pauses":
        replicated_pauses.pauses(options.orders)
    else:
        growth(options.calls)


if __name__ == "__main__":
    main()
