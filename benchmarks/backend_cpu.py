"""Measure PostgreSQL's CPU time for one command to `comity serve --backend`, beside an earlier build.

One client sends one command at a time, directly and through PgBouncer in transaction mode. The builds take
turns on one server, each with its own keys, and the process that is not measured is paused. The time is
that of all the server's processes, without the pooler. Each figure is the median of the rounds.
"""

import os
import re
import signal
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from statistics import median

from tests.support.pgbouncer import pgbouncer

from benchmarks.cliffs.connection import wait_for
from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.servers import VALUE, Program, Server, process_cpu_us
from comity.chaos.targets.postgresql import PostgreSQL

BASELINE = "bb0b191e"
WORKLOADS = {"SET": (VALUE,), "SET with a TTL": (VALUE, "EX", "3600"), "GET": (), "APPEND": ("x",)}
"""The arguments that follow the key. The first word of a name is the command."""
MAX_RATIOS = {"SET": 0.5, "SET with a TTL": 0.6}
"""The targets, which apply beside `BASELINE`."""


def server_cpu_us(backend: PostgreSQL) -> dict[int, float]:
    """Return the CPU time of each of the server's processes, except the session that asks."""
    pids = backend.sql("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
    times = {}
    for (pid,) in pids:
        with suppress(OSError):  # It has just ended.
            times[pid] = process_cpu_us(pid)
    return times


def cost_us(server: Server, backend: PostgreSQL, command: str, count: int) -> float:
    """Resume a process, and return PostgreSQL's CPU time for each of `count` commands to it."""
    (pid,) = server.pids
    os.kill(pid, signal.SIGCONT)
    with closing(server.connect()) as connection:

        def send(times: int) -> None:
            for number in range(times):
                connection(command.split(maxsplit=1)[0], f"key:{number}", *WORKLOADS[command])

        send(count // 5)  # The work that came due during the pause is not counted.
        before = server_cpu_us(backend)
        send(count)
        after = server_cpu_us(backend)
    os.kill(pid, signal.SIGSTOP)
    return sum(time_us - before.get(each, 0) for each, time_us in after.items()) / count


def start(stack: ExitStack, program: Program, url: str, port: int) -> Server:
    """Start a process with keys of its own, and pause it."""
    server = stack.enter_context(Server("comity", [port]))
    addresses = f"--redis=127.0.0.1:{port}", f"--admin=127.0.0.1:{port + 10}"
    pid = server.spawn(*program, "serve", "--backend", url, f"--cluster=port{port}", *addresses)
    server.pids = [pid]
    server.callback(os.kill, pid, signal.SIGCONT)
    wait_for(partial(server.admin, "INCR", "started"), "a process")
    os.kill(pid, signal.SIGSTOP)
    return server


def main() -> None:
    """Print a table, and fail if a ratio misses its target."""
    parser = argument_parser("benchmarks.backend_cpu", __doc__)
    parser.add_argument("--baseline", default=BASELINE, metavar="BUILD", help="a comity program or a commit")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--commands", type=int, default=300, help="of each build in a round")
    options, misses = parser.parse_args(), []
    programs = build(options.baseline), options.comity
    print(f"{'CPU time in us':26}{'baseline':>10}{'this':>8}{'ratio':>8}  range of the ratio")
    with PostgreSQL(1) as backend, pgbouncer(backend) as pooled_url:
        for route, url in {"direct": backend.url, "PgBouncer": pooled_url}.items():
            with ExitStack() as stack:
                servers = [
                    start(stack, each, url, options.base_port + at) for at, each in enumerate(programs)
                ]
                for command in WORKLOADS:
                    if not re.search(options.only, title := f"{command}, {route}"):
                        continue
                    rounds = [
                        [cost_us(server, backend, command, options.commands) for server in servers]
                        for _ in range(options.rounds)
                    ]
                    old, new = map(median, zip(*rounds, strict=True))
                    ratios = [after / before for before, after in rounds]
                    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                    print(f"{title:26}{old:10.0f}{new:8.0f}{median(ratios):8.2f}  {spread}", flush=True)
                    target = MAX_RATIOS.get(command)
                    if target and options.baseline == BASELINE and median(ratios) > target:
                        misses.append(f"{title}: the target is a ratio of {target}")
    sys.exit("\n".join(misses) or None)


if __name__ == "__main__":
    main()
