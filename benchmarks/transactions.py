"""Transactions across two replication groups, against two PostgreSQL servers with PREPARE TRANSACTION.

In both cases, 64 clients atomically update one value on each side, and the write is durable before the reply:
on a majority of three nodes in comity, and on one server per side in PostgreSQL. Both load generators are
written in C.
"""

import os
import shutil
import statistics
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.load import KEYS, VALUE_BYTES, Load, LoadFailed, redis_benchmark_command
from benchmarks.machine import cpu_seconds, first_line_of
from benchmarks.programs import CACHE, NotInstalled
from benchmarks.systems import Comity, System
from comity.chaos.ports import free_ports
from comity.chaos.targets.postgresql import find_bin_directory
from comity.ops.processes import ServerProcess, wait_until

CLIENTS = 64
SOURCE = Path(__file__).parent / "pgload" / "main.c"
SETTINGS = {"max_prepared_transactions": 128, "max_connections": 100, "listen_addresses": "", "fsync": "on"}
VALUE = "x" * VALUE_BYTES
BOTH = ["MSET", "current:__rand_int__", VALUE, "savings:__rand_int__", VALUE]
ONE = ["MSET", "current:{a}__rand_int__", VALUE, "current:{a}x__rand_int__", VALUE]
SET = ["SET", "current:__rand_int__", VALUE]


class PostgreSQL(System):
    """Two PostgreSQL servers with separate data directories and prepared transactions enabled."""

    name = "postgresql"

    def __init__(self) -> None:
        super().__init__()
        found = find_bin_directory()
        if not found:
            raise NotInstalled("PostgreSQL (Debian: postgresql)")
        self.programs = found
        self.user = ["runuser", "-u", "postgres", "--"] if os.getuid() == 0 else []
        """The command prefix that drops privileges, because PostgreSQL refuses to run as root."""
        self.ports = free_ports(2)

    def version(self) -> str:
        return first_line_of(str(self.programs / "postgres"), "--version")

    def start(self) -> None:
        """Initialize and start both servers, and fill one table in each."""
        if self.user:
            shutil.chown(self.directory, "postgres")
        options = [word for name, value in SETTINGS.items() for word in ("-c", f"{name}={value}")]
        for port in self.ports:
            data = self.directory / str(port)
            self._run("initdb", "-D", str(data), "-U", "bench", "-A", "trust")
            command = [*self.user, str(self.programs / "postgres"), "-D", str(data), "-p", str(port)]
            command += ["-k", str(self.directory), *options]
            self.processes.append(ServerProcess(f"postgres {port}", command, self.directory / f"{port}.log"))
            self.processes[-1].start()
            wait_until(lambda port=port: self._answers(port), 30.0, f"PostgreSQL at {port} does not answer")
            filled = (
                f"SELECT id, repeat('x', {VALUE_BYTES}) AS value FROM generate_series(0, {KEYS - 1}) AS id"
            )
            self._sql(port, f"CREATE TABLE items AS {filled}; ALTER TABLE items ADD PRIMARY KEY (id)")

    def _run(self, program: str, *words: str) -> None:
        done = subprocess.run(
            [*self.user, str(self.programs / program), *words], capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise LoadFailed(f"{program}: {(done.stderr + done.stdout).strip()[-500:]}")

    def _sql(self, port: int, text: str) -> None:
        place = ("-h", str(self.directory), "-p", str(port), "-U", "bench", "-d", "postgres")
        self._run("psql", *place, "-q", "-v", "ON_ERROR_STOP=1", "-c", text)

    def _answers(self, port: int) -> bool:
        try:
            self._sql(port, "SELECT 1")
        except LoadFailed:
            return False
        return True

    def run(self, row: str, operations: int) -> Load | None:
        """Run the transaction workload. `row` is the number of clients."""
        places = [f"host={self.directory} port={port} user=bench dbname=postgres" for port in self.ports]
        command = [str(_pgload()), *places, row, str(operations), str(KEYS), str(VALUE_BYTES)]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
        if done.returncode:
            raise LoadFailed(f"pgload: {done.stderr.strip()[-500:]}")
        return Load(operations, *map(float, done.stdout.split()))

    def pids(self) -> list[int]:
        """Return the servers' process IDs. Under root, they are the children of the `runuser` processes."""
        found = super().pids()
        if not self.user:
            return found
        result = subprocess.run(
            ["pgrep", "-P", ",".join(map(str, found))], capture_output=True, text=True, check=False
        )
        return list(map(int, result.stdout.split()))


def _pgload() -> Path:
    """Return the path of the load generator, building it if it is missing or outdated."""
    program = CACHE / "pgload"
    if program.exists() and program.stat().st_mtime > SOURCE.stat().st_mtime:
        return program
    CACHE.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-O2", "-I/usr/include/postgresql", str(SOURCE), "-o", str(program), "-lpq", "-lpthread"]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    if built.returncode:
        raise NotInstalled(f"libpq, for PostgreSQL's load (Debian: libpq-dev): {built.stderr[-300:]}")
    return program


def run(rounds: int, operations: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Return throughput, server CPU time and single-client latency, measured in alternating rounds."""
    found: dict[str, list[dict[str, float]]] = {}
    with Comity() as comity, PostgreSQL() as postgresql:
        comity.start()
        for name in ("current", "savings"):
            comity.cluster.change("KEYSPACE", "CREATE", name)
        endpoint = comity.cluster.node(1).endpoint
        address = (endpoint.host, endpoint.redis_port)
        postgresql.start()

        def ours(words: list[str], clients: int) -> Callable[[int], Load | None]:
            return lambda count: redis_benchmark_command(address, words, count, clients)

        rows: dict[str, tuple[System, Callable[[int], Load | None], int]] = {
            "postgresql": (postgresql, lambda count: postgresql.run(str(CLIENTS), count), operations),
            "comity": (comity, ours(BOTH, CLIENTS), operations),
            "comity, one group": (comity, ours(ONE, CLIENTS), operations),
            "comity, one client": (comity, ours(BOTH, 1), operations // 20),
            "comity, one client, SET": (comity, ours(SET, 1), operations // 20),
        }
        for name, (_, load, count) in rows.items():
            load(max(64, count // 10))
            found[name] = []
        for _ in range(rounds):
            for name, (system, load, count) in rows.items():
                before = cpu_seconds(system.pids(), with_children=True)
                result = load(count)
                assert result is not None
                spent = 100_000 * (cpu_seconds(system.pids(), with_children=True) - before) / count
                figures = {"per_second": result.per_second, "p50_ms": result.p50_ms, "cpu_s_per_100k": spent}
                found[name].append(figures)
                log(f"  {name}: {result.per_second:,.0f}/s, p50 {result.p50_ms:.2f} ms, CPU {spent:.1f} s")

    def median(name: str, figure: str, other: str) -> float:
        pairs = zip(found[name], found[other], strict=True)
        return statistics.median(one[figure] / two[figure] for one, two in pairs)

    return {
        "rounds": found,
        "version": postgresql.version(),
        "times": median("comity", "per_second", "postgresql"),
        "cpu": median("comity", "cpu_s_per_100k", "postgresql"),
        "latency": median("comity, one client", "p50_ms", "comity, one client, SET"),
    }
