"""Run the benchmarks, compare the results with their targets, and write them to results/."""

import argparse
import json
import shlex
import shutil
import signal
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks import (
    backup,
    byzantine,
    chart,
    client_costs,
    clients,
    contention,
    dashboard,
    engines,
    failover,
    idle,
    joining,
    machine,
    migrations,
    observability,
    replication_modes,
    report,
    startup,
    targets,
    transactions,
)
from benchmarks.load import KEYS, VALUE_BYTES
from benchmarks.programs import NotInstalled, resolve_commit
from benchmarks.rows import GROUPS, MAIN_ROWS, ROWS, select
from benchmarks.systems import Before
from benchmarks.throughput import SYSTEMS, Throughput

TITLES = {row.name: row.title for row in ROWS} | replication_modes.TITLES
PARTS = (
    "dial",
    "failover",
    "idle",
    "startup",
    "import",
    "moves",
    "clients",
    "client-costs",
    "joining",
    "transactions",
    "contention",
    "seeing",
    "backup",
    "engines",
    "engine-queues",
    "dashboard",
    "byzantine",
)


def options() -> argparse.Namespace:
    """Parse the command line."""
    names = list(dict.fromkeys([*GROUPS, *(row.name for row in ROWS), *PARTS]))
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="comity (3 nodes, fsync on, RocksDB) against other systems and its previous release.",
        epilog=f"parts: {', '.join(names)}",
    )
    parser.add_argument("--only", nargs="+", metavar="PART", choices=names, help="run only these")
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS), help="default: those of each part")
    parser.add_argument("--before", metavar="COMMIT", help="also measure another commit of this repository")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each workload per round")
    parser.add_argument("--min-seconds", type=float, default=0, help="repeat a shorter round of throughput")
    parser.add_argument("--failovers", type=int, default=20)
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys for startup, moves and joining")
    parser.add_argument("--quick", action="store_true", help="2 rounds of 1 s, 5 failovers, 100,000 keys")
    parser.add_argument("--output", type=Path, default=Path("results"))
    chosen = parser.parse_args()
    if chosen.rounds < 1 or not 0 < chosen.seconds < float("inf"):
        parser.error("--rounds and --seconds must be positive")
    if chosen.before:
        try:
            resolve_commit(chosen.before)
        except NotInstalled as missing:
            parser.error(f"--before: {missing}")
        SYSTEMS["before"] = partial(Before, chosen.before)
    if chosen.quick:
        chosen.rounds, chosen.seconds, chosen.failovers, chosen.keys = 2, 1.0, 5, 100_000
    return chosen


def measure(chosen: argparse.Namespace, console: Console) -> dict[str, Any]:
    """Run the selected benchmarks and return their results as one JSON document."""

    def log(text: str) -> None:
        console.print(text, highlight=False, markup=False)

    wanted = set(chosen.only or PARTS)
    began = time.time()
    document: dict[str, Any] = {
        "when": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "command": shlex.join([".venv/bin/python", "-m", "benchmarks", *sys.argv[1:]]),
        "machine": machine.facts(),
        "value_bytes": VALUE_BYTES,
        "keys": KEYS,
        "rounds": chosen.rounds,
        "seconds_per_row": chosen.seconds,
    }
    rows = select(chosen.only, chosen.systems, before=bool(chosen.before))
    if rows:
        throughput = Throughput(chosen.rounds, chosen.seconds, log, min_seconds=chosen.min_seconds)
        throughput.run(rows, list(SYSTEMS))
        document["versions"] = throughput.versions
        document["skipped"] = throughput.skipped
        document["throughput"] = {row: cells for row, cells in throughput.summaries(rows).items() if cells}
    if "dial" in wanted:
        log("throughput by replication mode")
        document.setdefault("versions", {})
        document.setdefault("throughput", {}).update(
            replication_modes.run(chosen.rounds, chosen.seconds, log)
        )
    if "byzantine" in wanted:
        log("Byzantine fault tolerance on four replicas")
        document["byzantine"] = byzantine.run(chosen.rounds, chosen.seconds, log)
    if "import" in wanted:
        document["import"] = startup.imports()
    if "startup" in wanted:
        log("start-up")
        document["startup"] = startup.run(chosen.keys, log)
    if "idle" in wanted:
        log("1,000 idle connections on each node, 1,000 idle keyspaces")
        document["idle"] = idle.run(1000, 1000, 10.0, log)
    if "failover" in wanted:
        log(f"kill -9 of the leader, {chosen.failovers} times")
        document["failover"] = failover.run(chosen.failovers, log)
    if "clients" in wanted:
        log("leader failover with 64 writers per client library")
        document["clients"] = clients.run(max(1, chosen.failovers // 7), log)
    if "client-costs" in wanted:
        log("overhead of comity.Client and of a gateway")
        document["client-costs"] = client_costs.run(2 * chosen.seconds, log)
    if "moves" in wanted:
        keys = 200_000 if chosen.keys >= 200_000 else 20_000
        log(f"a keyspace with {keys:,} keys is split, migrated and altered while 64 clients use it")
        document["moves"] = {"calm": migrations.run(keys, kills=False, log=log)}
        log("the same, with a node killed in each step")
        document["moves"]["killed"] = migrations.run(keys, kills=True, log=log)
    if "joining" in wanted:
        log("a node is added while clients use half of the CPU")
        document["joining"] = joining.run(2 * chosen.keys, log)
    if "transactions" in wanted:
        log("transactions over two groups, against two PostgreSQL servers")
        document["transactions"] = transactions.run(chosen.rounds, 5_000 if chosen.quick else 20_000, log)
    if "contention" in wanted:
        log(f"transactions over the same keys, and coordinators killed {chosen.failovers} times")
        document["contention"] = contention.run(chosen.failovers, log)
    if "engines" in wanted:
        log("an etcd-backed keyspace, against etcd itself")
        document["engines"] = engines.run(chosen.rounds, chosen.seconds, log)
    if "engine-queues" in wanted:
        log("job queues in PostgreSQL, against a raft keyspace")
        document["engine-queues"] = engines.run_queues(chosen.rounds, chosen.seconds, log)
    if "backup" in wanted:
        log("throughput cost of a backup")
        document["backup"] = backup.run(max(1, round(chosen.rounds * chosen.seconds)), log)
    if "seeing" in wanted:
        log("throughput cost of observability")
        document["seeing"] = observability.run(max(2, round(10 * chosen.rounds * chosen.seconds)), log)
    if "dashboard" in wanted and not shutil.which("chromedriver"):
        document.setdefault("skipped", {})["dashboard"] = "a browser (Debian: chromium-driver)"
    elif "dashboard" in wanted:
        log("the dashboard of a cluster under load")
        document["dashboard"] = dashboard.run(chosen.rounds, log)
    document["took_s"] = round(time.time() - began, 1)
    return document


def print_results(document: dict[str, Any], console: Console) -> None:
    """Print the throughput table and the table of targets."""
    if document.get("throughput"):
        heading, *lines = report.details(TITLES, document["throughput"])
        table = Table(*heading)
        for line in lines:
            table.add_row(*line)
        console.print(table)
    for name, why in document.get("skipped", {}).items():
        console.print(f"skipped: {name}: not installed: {why}", highlight=False, markup=False)
    table = Table("target", "goal", "measured", "reached")
    for judged in document["targets"]:
        table.add_row(judged["what"], judged["wanted"], judged["text"], judged["verdict"])
    if table.row_count:
        console.print(table)


def main() -> int:
    """Run the benchmarks and write the results. A missed target does not change the exit code."""
    chosen = options()
    # The servers run in their own sessions, so only this process can stop them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = Console(width=None if sys.stdout.isatty() else 130)
    document = measure(chosen, console)
    words = {True: "reached", False: "NOT reached", None: "-"}
    document["targets"] = [
        {
            "what": judged.what,
            "wanted": judged.wanted,
            "measured": judged.measured,
            "reached": judged.reached,
            "text": judged.sentence(),
            "verdict": words[judged.reached],
        }
        for judged in targets.evaluate(document)
        if judged.measured is not None or not chosen.only
    ]
    print_results(document, console)
    chosen.output.mkdir(parents=True, exist_ok=True)
    written = [chosen.output / "benchmarks.json", chosen.output / "benchmarks.md"]
    written[0].write_text(json.dumps(document, indent=2) + "\n")
    written[1].write_text(report.markdown(TITLES, document))
    where = report.hardware(document)
    run = f"{VALUE_BYTES}-byte values, {KEYS:,} keys, {document['rounds']} rounds; local load"
    if document.get("throughput"):
        facts = [", ".join(document["versions"].values()), f"{where}; {run}"]
        written.append(chosen.output / "benchmarks.svg")
        # A chart of all rows would be too long for a page.
        main_rows = {row: cells for row, cells in document["throughput"].items() if row in MAIN_ROWS}
        written[-1].write_text(chart.draw(TITLES, main_rows or document["throughput"], facts))
    console.print(f"written: {', '.join(map(str, written))} ({document['took_s']} s)", highlight=False)
    return 0


if __name__ == "__main__":
    sys.exit(main())
