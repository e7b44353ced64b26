"""Measure the servers' CPU time per operation in the configurations and workloads that applications use.

comity has three nodes, and gets the load at its leader unless a row says otherwise. `kvrocks` and
`valkey-server` take part if they are on PATH: one node each, with an fsync for every write. In rows marked *,
they run with their plain configuration, except that Valkey has TLS and the user in the production rows. The
systems take turns on each row, in a different order each round.

Each figure is the median of the rounds. Columns:
  CPU        microseconds per operation, summed over all server processes
  busiest    the same for the busiest node; a million divided by it bounds the rate on separate machines
  x Kvrocks  CPU as a multiple of Kvrocks's in the same round
  x before   CPU as a multiple of that of --before in the same round
  busiest x  the same for the busiest node
  goal       the most that this may be, with 32 clients and release 109c340b as --before

Use an idle machine: other load makes batches smaller and fsyncs slower.
The exit code is 1 if comity gave an error or a wrong reply, or if a row is 15 % slower than before.
"""

import argparse
import json
import os
import re
import resource
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import hiredis

from benchmarks.cliffs import report
from benchmarks.cliffs.load import Sample, measure
from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.rows import BY_TITLE, ROWS, Row
from benchmarks.cliffs.servers import PEERS, PORTS_PER_CLUSTER, Server, settle, start_peers

CPU_SHARES = {"kvrocks": 1 / 2, "valkey": 1 / 8}
"""The part of --cpu-seconds that a peer's run takes, since it needs less for as many operations."""


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argument_parser("benchmarks.cliffs", __doc__)
    parser.add_argument("--before", type=build, metavar="BUILD", help="also measure an earlier build")
    parser.add_argument("--goals", action="store_true", help="also fail if a row misses its goal")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--cpu-seconds", type=float, default=0.4, help="comity's CPU time in each run")
    parser.add_argument("--json", type=Path, help="also write every sample to this file")
    options = parser.parse_args()
    options.rows = [row for row in ROWS if re.search(options.only, row.title)]
    if not options.rows:
        parser.error("--only matches no row")
    if options.rounds < 1:
        parser.error("--rounds must be positive")
    return options


def run_round(
    row: Row, servers: dict[str, Server], number: int, options: argparse.Namespace
) -> dict[str, Sample]:
    """Run a row once on each server, and return the samples of those that gave no error."""
    names, samples = list(servers), {}
    first = number % len(names)
    for name in names[first:] + names[:first]:
        own_row = BY_TITLE[row.peers_as] if name in PEERS and row.peers_as else row
        seconds = options.cpu_seconds * CPU_SHARES.get(name, 1)
        try:
            samples[name] = measure(servers[name], own_row, options.clients, seconds)
        except (OSError, AssertionError, hiredis.ReplyError) as error:
            print(f"{row.title}, {name}: {error!r}", file=sys.stderr)
    return samples


def run(options: argparse.Namespace) -> dict[Row, list[dict[str, Sample]]]:
    """Run all rounds, with one configuration of comity at a time."""
    results: dict[Row, list[dict[str, Sample]]] = {row: [] for row in options.rows}
    builds = {"comity": options.comity} | ({"before": options.before} if options.before else {})
    for cluster in dict.fromkeys(row.cluster for row in results):
        with ExitStack() as stack:
            servers = {
                name: stack.enter_context(cluster(program, options.base_port + number * PORTS_PER_CLUSTER))
                for number, (name, program) in enumerate(builds.items())
            }
            if not options.no_peers:
                peers = start_peers(stack, options.base_port, like=servers["comity"])
                servers |= {server.name: server for server in peers}
            for server in servers.values():
                server.fill()
                settle(server, 20)
            runs = [row for row in results if row.cluster is cluster] * options.rounds
            for row in sorted(runs, key=lambda row: row.runs_last):
                results[row].append(run_round(row, servers, len(results[row]), options))
    return results


def main() -> int:
    """Run the benchmark, and print the table and the missed goals."""
    options, start = parse_options(), time.monotonic()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results = run(options)
    print(report.table(results))
    print(
        f"\n{options.clients} clients, {options.rounds} rounds, {time.monotonic() - start:.0f} s, "
        f"load average {os.getloadavg()[0]:.1f}"
    )
    misses = [
        miss
        for row, rounds in results.items()
        for miss in report.misses(row, rounds, with_goal=options.goals)
    ]
    for miss in misses:
        print(f"missed: {miss}")
    if options.json:
        options.json.write_text(json.dumps({row.title: rounds for row, rounds in results.items()}))
    return int(bool(misses) or any("comity" not in each for rounds in results.values() for each in rounds))


if __name__ == "__main__":
    sys.exit(main())
