"""Measure what a BullMQ job costs in PostgreSQL and on `raft`: calls to the backend, CPU time and throughput.

The CPU time is that of the three nodes, without PostgreSQL's. Each figure is the median of the rounds.
"""

import json
import re
import subprocess
from contextlib import closing
from statistics import median
from typing import NamedTuple
from uuid import uuid4

from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.servers import Server, comity
from benchmarks.engines import DATABASES
from benchmarks.load import bullmq_command
from comity.chaos.targets.postgresql import PostgreSQL


class Setup(NamedTuple):
    """A round has several bursts of jobs. Each burst waits until the previous one has completed."""

    title: str
    worker_nodes: tuple[int, ...]
    bursts: int
    jobs_per_burst: int
    completed_jobs: int = 0
    """How many the queue has at the start."""


SETUPS = (
    Setup("one job at a time", (0,), 20, 1),
    Setup("busy, at one node", (0,), 1, 150),
    Setup("busy, at three nodes", (1, 2), 1, 150),
    *(Setup(f"single, {count} completed", (0,), 20, 1, count) for count in (1000, 100_000)),
    *(Setup(f"busy, {count} completed", (0,), 1, 150, count) for count in (1000, 100_000)),
)


def backend_calls(server: Server) -> int:
    """Return how many calls all nodes have made for their clients so far."""
    statuses = [json.loads(server.admin("COMITY.STATUS", node=at)) for at in range(len(server.ports))]
    groups = [group for status in statuses for group in status["groups"].values()]
    return sum(group["calls"] for group in groups if group["protocol"] == "engine")


def add_completed_jobs(server: Server, database: int, queue: str, count: int) -> None:
    """Fill a queue's sorted set of completed jobs in bulk. Later jobs would not read those jobs' hashes, so
    they are left out.
    """
    with closing(server.connect()) as connection:
        connection.pipeline([("SELECT", database), ("SET", f"bull:{queue}:id", count)])
        for jobs in (range(start, min(count, start + 5000)) for start in range(0, count, 5000)):
            scored = [word for job in jobs for word in (job, job + 1)]
            assert connection.pipeline([("ZADD", f"bull:{queue}:completed", *scored)]) == [len(jobs)]


def measure(server: Server, database: int, setup: Setup, rounds: int) -> list[float]:
    """Return the calls and the CPU milliseconds of a job, and the jobs a second, after a round to warm up."""
    urls = [f"redis://127.0.0.1:{port}/{database}" for port in server.ports]
    name = f"bench-{uuid4()}"
    add_completed_jobs(server, database, name, setup.completed_jobs)
    command = bullmq_command(name, urls[:1], [urls[at] for at in setup.worker_nodes])
    samples, jobs = [], setup.bursts * setup.jobs_per_burst
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as queue:
        assert queue.stdout is not None
        for _ in range(1 + rounds):
            calls, cpu_us, seconds = backend_calls(server), sum(server.cpu_us()), 0.0
            for _ in range(setup.bursts):
                print(setup.jobs_per_burst, file=queue.stdin, flush=True)
                seconds += json.loads(queue.stdout.readline())["seconds"]
            cpu_ms = (sum(server.cpu_us()) - cpu_us) / 1000
            samples.append(((backend_calls(server) - calls) / jobs, cpu_ms / jobs, jobs / seconds))
    return [median(column) for column in zip(*samples[1:], strict=True)]


def main() -> None:
    """Measure one build after the other, and print a table."""
    parser = argument_parser("benchmarks.backend_jobs", __doc__)
    parser.add_argument("--before", type=build, metavar="BUILD", help="an earlier build to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    builds = [("before", options.before, ["engine"])] if options.before else []
    print(f"{'':40}{'calls':>8}{'CPU ms':>8}{'jobs/s':>8}")
    with PostgreSQL(1) as backend:
        for name, program, modes in (*builds, ("now", options.comity, list(DATABASES))):
            rows = {f"{name}, {mode}, {each.title}": (mode, each) for mode in modes for each in SETUPS}
            with comity(program, options.base_port) as server:
                server.change("KEYSPACE", "ALTER", ":db1", "REPLICATION", "engine", "URL", backend.url)
                for title, (mode, setup) in rows.items():
                    if re.search(options.only, title):
                        calls, cpu_ms, rate = measure(server, DATABASES[mode], setup, options.rounds)
                        print(f"{title:40}{calls:8.2f}{cpu_ms:8.1f}{rate:8.0f}", flush=True)


if __name__ == "__main__":
    main()
