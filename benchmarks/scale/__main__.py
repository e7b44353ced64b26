"""Measure how costs grow with the number of nodes, shards and keys, and with the load.

--only selects among these experiments:
  nodes-32, nodes-256   nine nodes against three, with this many clients on each. The gain compares the work
                        per CPU second of the busiest node, which estimates what separate machines deliver
  shards                256 shards against 16
  choices               what pipelines, the leader, shards, lease_reads, chain and cluster clients gain
  bulk-strings          import, export, backup, restore and resharding, per key; needs valkey-server
  bulk-mixed            the same with collections, TTLs, TLS and encryption
  expiry, channels, fairness, overload   beside Valkey
  cold                  data beyond the caches, beside Kvrocks; needs a C compiler

Times are CPU times, summed over all processes. The systems take turns, in a different order each round, and
each figure is the median. Use an idle machine. The exit code is 1 if a goal is missed.
"""

import argparse
import json
import re
import resource
import shutil
import signal
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.servers import PEERS
from benchmarks.scale import bulk, choices, nodes, pressure, report
from benchmarks.scale.load import Experiment, System

PORTS_PER_SYSTEM = 20
EXPERIMENTS: dict[str, tuple[Experiment, str]] = {
    "nodes-32": (partial(nodes.nine_nodes, clients_per_node=32), ""),
    "nodes-256": (partial(nodes.nine_nodes, clients_per_node=256), ""),
    "shards": (nodes.many_shards, ""),
    "choices": (choices.with_and_without, ""),
    "bulk-strings": (partial(bulk.whole_data_set, is_mixed=False), ""),
    "bulk-mixed": (partial(bulk.whole_data_set, is_mixed=True), ""),
    "expiry": (pressure.on_new_server(pressure.expiry), "valkey"),
    "channels": (pressure.on_new_server(pressure.channels), "valkey"),
    "fairness": (pressure.on_new_server(pressure.fairness), "valkey"),
    "overload": (pressure.on_new_server(pressure.overload, nodes=3), "valkey"),
    "cold": (pressure.cold_data, "kvrocks"),
}
"""Each experiment, and the peer that runs it too."""


def run(experiment: Experiment, peer: str, options: argparse.Namespace) -> report.Rounds:
    """Run all rounds of an experiment."""
    systems: dict[str, System] = {"comity": options.comity}
    if options.before:
        systems["before"] = options.before
    if peer and not options.no_peers and shutil.which(PEERS[peer][0]):
        systems["peer"] = peer
    rounds: report.Rounds = {name: [] for name in systems}
    with ExitStack() as stack:
        turns = [
            (name, stack.enter_context(experiment(system, options.base_port + number * PORTS_PER_SYSTEM)))
            for number, (name, system) in enumerate(systems.items())
        ]
        for _ in range(options.rounds):
            for name, run_round in turns:
                rounds[name].append(run_round())
            turns.append(turns.pop(0))
    return rounds


def main() -> int:
    """Run the benchmark, and print the table and the missed goals."""
    parser = argument_parser("benchmarks.scale", __doc__)
    parser.add_argument("--before", type=build, metavar="BUILD", help="also measure an earlier build")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path, help="also write every figure to this file")
    options = parser.parse_args()
    if not (names := [name for name in EXPERIMENTS if re.search(options.only, name)]):
        parser.error("--only matches no experiment")
    if options.rounds < 1:
        parser.error("--rounds must be positive")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The servers must stop too.
    results = {}
    print(report.HEADING)
    for name in names:
        results[name] = run(*EXPERIMENTS[name], options)
        print(*report.lines(name, results[name]), sep="\n", flush=True)
        if options.json:
            options.json.write_text(json.dumps(results))
    misses = [miss for name, rounds in results.items() for miss in report.misses(name, rounds)]
    for miss in misses:
        print(f"missed: {miss}")
    return int(bool(misses))


if __name__ == "__main__":
    sys.exit(main())
