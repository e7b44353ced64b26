"""What an idle cluster costs.

`run` measures nodes with 1,000 connections and 1,000 keyspaces. `python -m benchmarks.idle` measures all
processes of `comity up`, side by side with those of another checkout.
"""

import argparse
import contextlib
import socket
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.machine import cpu_seconds, resident_bytes
from benchmarks.systems import Comity
from comity.chaos.cluster import connect
from comity.ops.local.preflight import bind_error
from comity.ops.processes import ServerProcess, wait_until

SETTLE_S = 5.0
LAST = 10
"""The creation time reported is the median over this many final keyspaces."""
UP_SETTLE_S = 20.0
"""The time for the probe of `comity up` to start, and to notice that no client is active."""
BASE_PORTS = range(21_001, 21_100, 3)
ROLES = ("serve", "probe", "up")


def run(connections: int, groups: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the CPU (percent of one core) and memory use of three nodes, each with `connections`
    connections.
    """
    with Comity() as comity, contextlib.ExitStack() as held:
        comity.start()
        created_ms = []
        leader = comity.cluster.wait_leader().endpoint
        with connect(leader.host, leader.redis_port, 10.0) as client:
            for number in range(groups):
                began = time.perf_counter()
                client.execute_command("KEYSPACE", "CREATE", f"idle{number}", "REPLICATION", "raft")
                created_ms.append(1000 * (time.perf_counter() - began))
        creation_ms = statistics.median(created_ms[-LAST:])
        log(f"  keyspace {groups:,} is created in {creation_ms:.0f} ms, the first in {created_ms[0]:.0f} ms")
        for node in comity.cluster.nodes:
            for _ in range(connections):
                address = (node.endpoint.host, node.endpoint.redis_port)
                client = held.enter_context(socket.create_connection(address, timeout=10))
                client.sendall(b"*1\r\n$4\r\nPING\r\n")
                assert client.recv(64) == b"+PONG\r\n"
        time.sleep(SETTLE_S)
        nodes = {}
        before = {node.number: cpu_seconds([node.pid]) for node in comity.cluster.nodes if node.pid}
        time.sleep(seconds)
        for node in comity.cluster.nodes:
            assert node.pid is not None
            percent = 100 * (cpu_seconds([node.pid]) - before[node.number]) / seconds
            mebibytes = resident_bytes(node.pid) / 2**20
            nodes[node.name] = {"cpu_percent": percent, "rss_mib": mebibytes}
            log(f"  {node.name}: {percent:.1f} % of a core, {mebibytes:.0f} MiB")
    return {
        "connections_per_node": connections,
        "groups": groups,
        "creation_ms": creation_ms,
        "nodes": nodes,
        "cpu_percent": max(node["cpu_percent"] for node in nodes.values()),
        "rss_mib": max(node["rss_mib"] for node in nodes.values()),
    }


@contextlib.contextmanager
def _comity_up(checkout: Path, options: Sequence[str]) -> Iterator[int]:
    """Run `comity up` from the sources in `checkout`, and yield its process ID once it is ready."""
    port = next(
        base
        for base in BASE_PORTS
        if not any(bind_error("127.0.0.1", base + kind + node) for kind in (0, 100, 200) for node in range(3))
    )
    with tempfile.TemporaryDirectory(prefix="comity-bench-idle-") as directory:
        # Earlier releases have no `python -m comity`, but this name works in all of them.
        command = [sys.executable, "-m", "comity", "up", "--base-port", str(port), *options]
        up = ServerProcess("comity up", command, Path(directory, "log"), Path(directory))
        up.package = checkout.resolve() / "src"
        up.start()
        try:
            wait_until(lambda: up.expect_running() or up.becomes_ready(), 90, "comity up", pause_s=0.2)
            assert up.pid is not None
            yield up.pid
        finally:
            up.stop(30)


def _usage(launcher: int) -> tuple[Counter[str], Counter[str]]:
    """Return the CPU time in milliseconds and the number of wake-ups of `comity up`, each by role.

    The CPU time includes threads that have exited, but the wake-ups do not.
    """
    children = Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split()
    cpu_ms: Counter[str] = Counter()
    wakeups: Counter[str] = Counter()
    for pid in (launcher, *map(int, children)):
        subcommand = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[3]
        role = "probe" if subcommand == "watch" else subcommand  # Its name in earlier releases.
        cpu_ms[role] += round(1000 * cpu_seconds([pid]))
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):  # The thread has just exited.
                wakeups[role] += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return cpu_ms, wakeups


def compare_up(before: Path | None, seconds: float, options: Sequence[str] = ()) -> None:
    """Run idle clusters at the same time, and print the CPU time and the wake-ups per second of each.

    Every `comity up` gets `options`.
    """
    here = Path(__file__).parents[1]
    setups = {"before": (before, options)} if before else {}
    setups |= {"this checkout": (here, options), "--no-probe": (here, [*options, "--no-probe"])}
    with contextlib.ExitStack() as stack:
        launchers = {name: stack.enter_context(_comity_up(*setup)) for name, setup in setups.items()}
        time.sleep(UP_SETTLE_S)
        first = {name: _usage(pid) for name, pid in launchers.items()}
        time.sleep(seconds)
        last = {name: _usage(pid) for name, pid in launchers.items()}
    print("CPU in ms per second (wake-ups per second)")
    print(f"{'':14}{'nodes':>14}{'probe':>14}{'launcher':>14}{'total':>14}{'of before' * bool(before):>11}")
    totals = {name: last[name][0].total() - first[name][0].total() for name in setups}
    for name in setups:
        cpu_ms, wakeups = (now - then for now, then in zip(last[name], first[name], strict=True))
        cells = [*((cpu_ms[role], wakeups[role]) for role in ROLES), (cpu_ms.total(), wakeups.total())]
        row = "".join(f"{ms / seconds:8.1f} ({count / seconds:3.0f})" for ms, count in cells)
        print(f"{name:14}{row}" + (f"{totals[name] / totals['before']:11.2f}" if before else ""))


def main() -> None:
    """Parse the command line and run `compare_up`."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.idle", description="The CPU time of all processes of an idle `comity up`."
    )
    parser.add_argument("--before", type=Path, metavar="DIRECTORY", help="also measure this other checkout")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the measurement")
    parser.add_argument("options", nargs="*", help="options for `comity up`, after --")
    chosen = parser.parse_args()
    if chosen.before and not (chosen.before / "src" / "comity").is_dir():
        parser.error(f"{chosen.before} is not a checkout of comity")
    if chosen.seconds < 1:
        parser.error("--seconds must be at least 1")
    compare_up(chosen.before, chosen.seconds, chosen.options)


if __name__ == "__main__":
    main()
