"""Load generators: redis-benchmark and BullMQ for the Redis protocol, and etcd's own Go client for etcd."""

import csv
import hashlib
import io
import json
import re
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from benchmarks.programs import bullmq_folder, conda_program, etcdload_program

VALUE_BYTES = 256
KEYS = 10_000
TIMEOUT_S = 300

Address = tuple[str, int]


class LoadFailed(RuntimeError):
    """A load generator failed. The message includes its output."""


@dataclass(frozen=True, slots=True)
class Load:
    """The result of one run of a load generator."""

    operations: int
    per_second: float
    p50_ms: float
    p99_ms: float

    @classmethod
    def from_latencies(cls, latencies_ms: Iterable[float], seconds: float) -> Load:
        """Summarize a run, given the latency of each operation."""
        ordered = sorted(latencies_ms)
        count = len(ordered)
        return cls(count, count / seconds, ordered[count // 2], ordered[count * 99 // 100])


def redis_benchmark(
    address: Address,
    test: str,
    operations: int,
    clients: int = 64,
    pipeline: int = 1,
) -> Load:
    """Run `redis-benchmark -t TEST` with 256-byte values over 10,000 keys."""
    options = ["-t", test, "-r", str(KEYS)]
    return _redis_benchmark(address, options, [], operations, clients, pipeline)


def redis_benchmark_command(
    address: Address,
    words: list[str],
    operations: int,
    clients: int = 64,
    pipeline: int = 1,
    numbers: int = KEYS,
) -> Load:
    """Run redis-benchmark with a custom command, in which `__rand_int__` takes one of `numbers` values.

    An error reply fails the run.
    """
    return _redis_benchmark(address, ["-e", "-r", str(numbers)], words, operations, clients, pipeline)


def _redis_benchmark(
    address: Address,
    options: list[str],
    words: list[str],
    operations: int,
    clients: int,
    pipeline: int,
) -> Load:
    program = conda_program("redis-benchmark", "redis-server")
    host, port = address
    command = [program, "-h", host, "-p", str(port), *options, "-n", str(operations)]
    command += ["-c", str(clients), "-P", str(pipeline), "-d", str(VALUE_BYTES), "--csv"]
    command += words
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    rows = [line for line in done.stdout.splitlines() if line.startswith('"')]
    if done.returncode or len(rows) < 2:
        output = (done.stderr + done.stdout).strip()[-500:]
        raise LoadFailed(f"{' '.join(command)}: exit code {done.returncode}: {output}")
    measured = list(csv.DictReader(io.StringIO("\n".join(rows))))[-1]
    return Load(
        operations,
        float(measured["rps"]),
        float(measured["p50_latency_ms"]),
        float(measured["p99_latency_ms"]),
    )


def bullmq_command(queue: str, producer_urls: Iterable[str], worker_urls: Iterable[str]) -> list[str]:
    """Return the command that runs bullmq.mjs on a new queue."""
    folder, source = bullmq_folder(), Path(__file__).with_name("bullmq.mjs").read_bytes()
    # Checkouts share the folder, and a copy that is running must not be rewritten.
    if not (program := folder / f"bullmq-{hashlib.sha256(source).hexdigest()[:12]}.mjs").exists():
        program.write_bytes(source)
    return ["node", str(program), queue, ",".join(producer_urls), ",".join(worker_urls)]


def bullmq(address: Address, jobs: int, database: int = 0, worker_ports: Iterable[int] = ()) -> Load:
    """Add and process jobs with BullMQ. A job's latency lasts from its `add` call until it has completed.

    The workers use `address` too, unless they are given ports of that host.
    """
    own, *others = (f"redis://{address[0]}:{port}/{database}" for port in (address[1], *worker_ports))
    command = bullmq_command(f"bench-{uuid4()}", [own], others or [own])
    done = subprocess.run(
        command, input=f"{jobs}\n", capture_output=True, text=True, check=False, timeout=TIMEOUT_S
    )
    if done.returncode:
        raise LoadFailed(f"BullMQ: exit code {done.returncode}: {done.stderr.strip()[:1000]}")
    return Load.from_latencies(**json.loads(done.stdout))


def etcdload(
    endpoints: list[str],
    mode: str,
    operations: int,
    clients: int = 64,
    *,
    keys: int = KEYS,
    value_bytes: int = VALUE_BYTES,
    trace: Iterable[tuple[bool, int]] = (),
) -> Load:
    """Generate load with etcd's Go client, over at most 16 connections.

    etcdload/main.go lists the modes. `trace` has, for that mode, whether each operation writes, and its key.
    """
    connections = min(16, clients)
    command = [str(etcdload_program()), "-eps", ",".join(endpoints), "-mode", mode, "-clients", str(clients)]
    command += ["-conns", str(connections), "-n", str(operations), "-size", str(value_bytes)]
    command += ["-keys", str(keys)]
    lines = "".join(f"{'put' if writes else 'get'} {key}\n" for writes, key in trace)
    done = subprocess.run(
        command, input=lines, capture_output=True, text=True, check=False, timeout=TIMEOUT_S
    )
    found = re.search(r"ops=(\d+) ops/s=(\d+) p50=(\S+) p99=(\S+)", done.stdout)
    if done.returncode or found is None:
        raise LoadFailed(
            f"etcdload {mode}: exit code {done.returncode}: {(done.stderr + done.stdout)[-500:]}"
        )
    return Load(int(found[1]), float(found[2]), go_duration_ms(found[3]), go_duration_ms(found[4]))


def go_duration_ms(text: str) -> float:
    """Convert a Go duration ("1m2.5s", "17.097004ms", "814.5µs") to milliseconds."""
    units = {"h": 3_600_000.0, "m": 60_000.0, "s": 1000.0, "ms": 1.0, "µs": 1e-3, "us": 1e-3, "ns": 1e-6}
    parts = re.findall(r"([\d.]+)(ms|µs|us|ns|h|m|s)", text)
    return sum(float(number) * units[unit] for number, unit in parts)
