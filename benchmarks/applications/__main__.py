"""Measure real Celery, BullMQ and Django, with their default settings, on a secure cluster of three nodes.

The cluster has TLS, encryption at rest and a restricted user for each application, whose workers and clients
use all nodes. `valkey-server` takes part if it is on PATH: one node with TLS, the same users, and an fsync
for every write. The systems take turns, in a different order each round. The libraries come from PyPI
and npm.

In the rows "HAProxy", clients reach the leader through deploy/haproxy.cfg, with `comity-outage wait`.
HAProxy's own CPU time is not counted, and --before takes no part. The rows "many clients" have 16 times as
many clients. `--only 'shards?$'` leaves out both kinds.

Each figure is the median of the rounds. Columns:
  per s      jobs or requests a second; the applications share the machine's cores with the servers
  CPU        microseconds per job or request, summed over all server processes
  busiest    the same for the busiest node
  x before   CPU as a multiple of that of --before in the same round

Use an idle machine. The benchmark fails if a job is not run, or a result or a page is wrong.
"""

import argparse
import json
import re
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from statistics import median

from benchmarks.applications.processes import APPLICATIONS, Application, Clients, Processes
from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.report import Rounds, ratio
from benchmarks.cliffs.servers import PORTS_PER_CLUSTER, Program, Server, comity, peer, settle
from benchmarks.load import LoadFailed
from benchmarks.programs import NotInstalled

LAYOUTS = {"1 shard": 1, "4 shards": 4}
CLIENTS = {
    Clients(""): [*LAYOUTS],
    Clients(", HAProxy", use_balancer=True): ["1 shard"],
    Clients(", many clients", factor=16): ["1 shard"],
}
"""The layouts in which each kind of clients is measured."""
VALKEY = "valkey", ""
COLUMNS = {
    "per s": ("comity", "per_second"),
    "CPU": ("comity", "cpu_us"),
    "busiest": ("comity", "busiest_us"),
    "per s before": ("before", "per_second"),
    "CPU before": ("before", "cpu_us"),
    "Valkey per s": ("valkey", "per_second"),
    "Valkey CPU": ("valkey", "cpu_us"),
}

System = tuple[str, str]
"""A build or peer, and its layout."""


def parse_options() -> argparse.Namespace:
    """Parse the command line. `rows` has the chosen layouts by kind of clients and application."""
    parser = argument_parser("benchmarks.applications", __doc__)
    parser.add_argument(
        "--before", type=build, metavar="BUILD", help="also measure an earlier build, on 600 more ports"
    )
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--scale", type=float, default=1, help="multiply the length of a round by this")
    parser.add_argument("--min-seconds", type=float, default=0, help="extend each round to this duration")
    parser.add_argument("--json", type=Path, help="also write every sample to this file")
    options = parser.parse_args()
    options.rows = {}
    for kind, layouts in CLIENTS.items():
        for application, layout in product(APPLICATIONS, layouts):
            if re.search(options.only, f"{application.name}, {layout}{kind.suffix}"):
                options.rows.setdefault(kind, {}).setdefault(application, []).append(layout)
    if any(kind.use_balancer for kind in options.rows) and not shutil.which("haproxy"):
        parser.error("haproxy is not on PATH: install it, or choose other rows with --only")
    if not options.rows:
        parser.error("--only matches no row")
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    return options


@contextmanager
def secure_cluster(program: Program, port: int, shards: int) -> Iterator[Server]:
    """Run three nodes with TLS and encryption at rest, whose default keyspace has this many shards."""
    with comity(program, port, secure=True) as server:
        if shards > 1:
            server.change("KEYSPACE", "ALTER", "default", "SHARDS", shards)
            server.wait_for_even_leaders()
        yield server


def start_servers(stack: ExitStack, kind: Clients, options: argparse.Namespace) -> dict[System, Server]:
    """Start each build in each layout, and then Valkey with the certificate of the first cluster."""
    builds = {"comity": options.comity}
    if options.before and not kind.use_balancer:  # It may lack the check for the leader.
        builds["before"] = options.before
    servers: dict[System, Server] = {}
    for layout, shards in LAYOUTS.items():
        for name, program in builds.items():
            if any(layout in layouts for layouts in options.rows[kind].values()):
                port = options.base_port + len(servers) * PORTS_PER_CLUSTER
                servers[name, layout] = stack.enter_context(secure_cluster(program, port, shards))
    if not options.no_peers and shutil.which("valkey-server"):
        first = next(iter(servers.values()))
        servers[VALKEY] = stack.enter_context(peer("valkey", options.base_port + 50, first))
    return servers


def run_rounds(
    application: Application,
    kind: Clients,
    servers: Mapping[System, Server],
    first: Server,
    options: argparse.Namespace,
) -> list[dict[System, Sample]]:
    """Start an application on each server, warm it up, and return the samples of each round."""
    operations = round(application.operations * kind.factor * options.scale)
    with ExitStack() as stack:
        running = {}
        for system, server in servers.items():
            authority = (first if system == VALKEY else server).home / "data" / "secrets" / "ca.crt"
            running[system] = stack.enter_context(Processes(application, kind, server, authority))
            running[system].start()
        for processes in running.values():
            stack.callback(processes.terminate)
        for processes in running.values():
            processes.run(operations)
            settle(processes.server, 0.5)
        order, rounds = [*running], []
        for _ in range(options.rounds):
            order = order[1:] + order[:1]
            rounds.append(
                {system: running[system].measure(operations, options.min_seconds) for system in order}
            )
    return rounds


def run(kind: Clients, options: argparse.Namespace) -> dict[str, Rounds]:
    """Run one application at a time, and return the rounds of each row."""
    results: dict[str, Rounds] = {}
    with ExitStack() as stack:
        servers = start_servers(stack, kind, options)
        for application, layouts in options.rows[kind].items():
            used = {system: each for system, each in servers.items() if system[1] in ("", *layouts)}
            rounds = run_rounds(application, kind, used, next(iter(servers.values())), options)
            for layout in layouts:
                results[f"{application.name}, {layout}{kind.suffix}"] = [
                    {
                        name: sample
                        for (name, its_layout), sample in each.items()
                        if its_layout in ("", layout)
                    }
                    for each in rounds
                ]
    return results


def table(results: Mapping[str, Rounds]) -> str:
    """Return the table of all rows."""
    lines = [("Row", *COLUMNS, "x before")]
    for title, rounds in results.items():
        cells = (
            f"{median(getattr(each[system], field) for each in rounds):,.0f}" if system in rounds[0] else "-"
            for system, field in COLUMNS.values()
        )
        lines.append((title, *cells, f"{times:.2f}" if (times := ratio(rounds, "before")) else "-"))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.rjust, line, widths)) for line in lines)


def main() -> None:
    """Run the benchmark, and print the table."""
    options, start = parse_options(), time.monotonic()
    try:
        results = {title: rounds for kind in options.rows for title, rounds in run(kind, options).items()}
    except (LoadFailed, NotInstalled) as error:
        sys.exit(str(error))
    print(f"{table(results)}\n\n{options.rounds} rounds, {time.monotonic() - start:.0f} s")
    if options.json:
        options.json.write_text(json.dumps(results))


if __name__ == "__main__":
    main()
