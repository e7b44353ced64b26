"""Measure whether three `comity serve --backend` processes on one PostgreSQL write more than one.

By default each commit takes 50 ms, as with a distant synchronous standby, so that locks are the limit and not
this machine's cores. Each figure is the median of the rounds. Multixacts are counted with three processes.
"""

import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from statistics import median

from benchmarks.cliffs.connection import wait_for
from benchmarks.cliffs.options import argument_parser
from benchmarks.cliffs.servers import Server
from comity.chaos.targets.postgresql import PostgreSQL

PROCESSES, CLIENTS_PER_PROCESS = 3, 4
WORKLOADS = {"separate keys": "INCR counter:{client}", "one queue": "RPUSH queue job"}
MIN_GAINS = {"separate keys": 2.2}
"""The targets, which apply at the default commit delay."""
COMMIT_DELAY_MS = 50
MULTIXACT_BYTES, MEMBER_BYTES = 4, 5


def writes_per_second(server: Server, processes: int, command: str, writes: int) -> float:
    """Return the rate of clients at the first `processes`. Each process brings its own clients, unless they
    all share one key.
    """

    def write(client: int) -> None:
        with closing(server.connect(client % processes)) as connection:
            counts = [connection(*command.format(client=client).split()) for _ in range(writes)]
        assert counts == sorted(set(counts)), counts

    clients = CLIENTS_PER_PROCESS * (processes if "{client}" in command else PROCESSES)
    began_s = time.monotonic()
    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(write, range(clients)))
    return clients * writes / (time.monotonic() - began_s)


def multixacts(backend: PostgreSQL) -> tuple[int, int]:
    """Return how many multixacts the server has created, and their size in bytes."""
    backend.sql("CHECKPOINT")
    (row,) = backend.sql("SELECT next_multixact_id, next_multi_offset FROM pg_control_checkpoint()")
    count, members = map(int, row)
    return count, count * MULTIXACT_BYTES + members * MEMBER_BYTES


def measure(server: Server, backend: PostgreSQL, command: str, writes: int) -> list[float]:
    """Return the rates of one process and of all, and the multixacts and their bytes for each write."""
    alone = writes_per_second(server, 1, command, writes)
    before = multixacts(backend)
    together = writes_per_second(server, PROCESSES, command, writes)
    total = PROCESSES * CLIENTS_PER_PROCESS * writes
    return [
        alone,
        together,
        *((new - old) / total for old, new in zip(before, multixacts(backend), strict=True)),
    ]


def main() -> None:
    """Print a table, and fail if a gain misses its target."""
    parser = argument_parser("benchmarks.backend_processes", __doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--writes", type=int, default=30, help="of each client in a round")
    parser.add_argument("--commit-delay-ms", type=int, default=COMMIT_DELAY_MS, help="0 to 100")
    options, misses = parser.parse_args(), []
    ports = [*range(options.base_port, options.base_port + PROCESSES)]
    with PostgreSQL(1) as backend, Server("comity", ports) as server:
        backend.sql(f"ALTER ROLE comity SET commit_delay = {options.commit_delay_ms * 1000}")
        backend.sql("ALTER ROLE comity SET commit_siblings = 0")
        for node, port in enumerate(ports):
            addresses = f"--redis=127.0.0.1:{port}", f"--admin=127.0.0.1:{port + 200}"
            server.spawn(*options.comity, "serve", "--backend", backend.url, *addresses)
            wait_for(partial(server.admin, "INCR", "started", node=node), "a process")
        print(f"{'writes a second':16}{'one':>8}{'three':>8}{'gain':>8}  multixacts for each write")
        for title, command in WORKLOADS.items():
            if re.search(options.only, title):
                samples = [measure(server, backend, command, options.writes) for _ in range(options.rounds)]
                one, three, count, size = map(median, zip(*samples, strict=True))
                print(f"{title:16}{one:8.0f}{three:8.0f}{three / one:8.2f}  {count:.2f} ({size:.0f} bytes)")
                if options.commit_delay_ms == COMMIT_DELAY_MS and three / one < MIN_GAINS.get(title, 0):
                    misses.append(f"{title}: the target is a gain of {MIN_GAINS[title]}")
    sys.exit("\n".join(misses) or None)


if __name__ == "__main__":
    main()
