"""SET and GET throughput of every replication mode against etcd, and read scaling across nodes.

Clients are spread over all nodes, for etcd too, so modes with a leader pay for forwarding. The read rows use
one, two and three nodes with the same total number of clients. Reads cannot scale when all processes share a
few cores, so each read row has a companion that divides the reads by the busiest node's CPU time. That
estimates the throughput with one machine per node.
"""

import os
import statistics
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks.load import KEYS, VALUE_BYTES, Load, redis_benchmark_command
from benchmarks.machine import cpu_seconds
from benchmarks.programs import NotInstalled
from benchmarks.systems import Comity, Etcd, System
from benchmarks.throughput import Cell
from comity.simulator.sim_profiles import TRIALS

CLIENTS = 64
TITLES = {
    "dial-set64": "SET by replication mode, 64 clients over all nodes",
    "dial-get64": "GET by replication mode (default level), 64 clients over all nodes",
    "reads-chain": "GET from a chain (CRAQ, linearizable), 64 clients on 1, 2 or 3 nodes",
    "reads-chain-each": "The same, per CPU second of the busiest node",
    "reads-session": "GET from raft at session level, 64 clients on 1, 2 or 3 nodes",
    "reads-session-each": "The same, per CPU second of the busiest node",
}
SESSION = "raft-session"
INITIAL_RATE = 1500
CPU_TICK_S = 0.01
"""The resolution of CPU time measurements."""


class _ModeBenchmark:
    """Collects the measurements of every replication mode on one cluster."""

    def __init__(self, log: Callable[[str], None], seconds: float) -> None:
        self.log = log
        self.seconds = seconds
        self.rates: dict[tuple[str, str], float] = {}
        self.cells: dict[str, dict[str, Cell]] = {name: {} for name in TITLES}
        self.kinds = list(TRIALS)

    def create(self, comity: Comity) -> None:
        """Create one keyspace per replication mode, and a Raft keyspace with session consistency."""
        for trial in TRIALS.values():
            comity.cluster.change(*trial.create_command(trial.name))
        comity.cluster.change("KEYSPACE", "CREATE", SESSION, "REPLICATION", "raft", "CONSISTENCY", "session")

    def one(self, row: str, system: str, run: Callable[[int], Load], pids: list[int], measured: bool) -> None:
        """Run one workload on one system, and record the result unless it is a warm-up."""
        rate = self.rates.get((row, system), INITIAL_RATE)
        operations = max(CLIENTS * 3, int(rate * (self.seconds if measured else 1.0)))
        os.sync()
        before = [cpu_seconds([pid]) for pid in pids]
        load = run(operations)
        used = [cpu_seconds([pid]) - already for pid, already in zip(pids, before, strict=True)]
        self.rates[row, system] = load.per_second
        self.log(
            f"  {row:14} {system:22} {load.per_second:>10,.0f}/s  p50 {load.p50_ms:8.3f} ms"
            f"{'' if measured else '  (not counted)'}"
        )
        if measured:
            cell = self.cells[row].setdefault(system, Cell())
            cell.loads.append(load)
            cell.cpu_s_per_100k.append(sum(used) * 100_000 / load.operations)
            each = self.cells.get(f"{row}-each")
            if each is not None:
                cell = each.setdefault(system, Cell())
                busiest = max(*used, CPU_TICK_S)
                cell.loads.append(Load(load.operations, load.operations / busiest, load.p50_ms, load.p99_ms))
                cell.cpu_s_per_100k.append(busiest * 100_000 / load.operations)


def _spread(comity: Comity, words: list[str], nodes: int, operations: int) -> Load:
    """Run a command on the first `nodes` nodes concurrently, with the clients divided among them."""
    chosen = comity.cluster.nodes[:nodes]
    with ThreadPoolExecutor(len(chosen)) as pool:
        loads = list(
            pool.map(
                lambda node: redis_benchmark_command(
                    (node.endpoint.host, node.endpoint.redis_port),
                    words,
                    operations // len(chosen),
                    CLIENTS // len(chosen),
                ),
                chosen,
            )
        )
    done = sum(load.operations for load in loads)
    return Load(
        done,
        sum(load.per_second for load in loads),
        statistics.fmean(load.p50_ms for load in loads),
        max(load.p99_ms for load in loads),
    )


def run(rounds: int, seconds: float, log: Callable[[str], None]) -> dict[str, dict[str, Any]]:
    """Return summaries by row and system. etcd is skipped if it is not installed."""
    benchmark = _ModeBenchmark(log, seconds)
    value = "x" * VALUE_BYTES
    with Comity() as comity, Etcd() as etcd:
        comity.start()
        benchmark.create(comity)
        beside: list[System] = []
        try:
            etcd.start()
            beside.append(etcd)
        except NotInstalled as missing:
            log(f"skipped: etcd: not installed: {missing}")
        for name in (*benchmark.kinds, SESSION):
            _spread(comity, ["SET", f"{name}:__rand_int__", value], 3, 3 * KEYS // 2)
        for number in range(rounds + 1):
            log(f"round {number} of {rounds}" if number else "warming up")
            measured = number > 0
            kinds = (
                benchmark.kinds[number % len(benchmark.kinds) :]
                + benchmark.kinds[: number % len(benchmark.kinds)]
            )
            for row, command in (("dial-set64", "SET"), ("dial-get64", "GET")):
                for kind in kinds:
                    words = [command, f"{kind}:__rand_int__", *([value] if command == "SET" else [])]
                    benchmark.one(row, kind, partial(_spread, comity, words, 3), comity.pids(), measured)
                for system in beside:
                    name = row.removeprefix("dial-") + "-spread"  # comity's load goes to all nodes too.
                    benchmark.one(row, "etcd", partial(_load, system, name), system.pids(), measured)
            for row, name in (("reads-chain", "chain"), ("reads-session", SESSION)):
                for nodes in (1, 2, 3):
                    words = ["GET", f"{name}:__rand_int__"]
                    label = f"{nodes} node{'s' if nodes > 1 else ''}"
                    benchmark.one(row, label, partial(_spread, comity, words, nodes), comity.pids(), measured)
    return {
        row: {system: cell.summary() for system, cell in cells.items()}
        for row, cells in benchmark.cells.items()
    }


def _load(system: System, row: str, operations: int) -> Load:
    load = system.run(row, operations)
    assert load is not None
    return load
