"""Compare the CPU time of everyday commands with Valkey's, and of JSON and Bloom commands with Redis's.

One node and its peer, which has an append-only file, get the same pipelines of 100 commands. A figure is the
CPU time of all threads for each command. It includes one flush of the node's cache for each row, but not
reliably the compactions.

Valkey is `valkey-server` from PATH. Redis 8 needs --module for rejson.so and for redisbloom.so.
A row whose commands the peer lacks is measured on comity alone, and is not judged.

Use an idle machine. The exit code is 1 if a row costs more than 50 times as much as on its peer.
"""

import argparse
import json
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from statistics import median

from benchmarks.cliffs import servers
from benchmarks.cliffs.connection import Command, flat
from benchmarks.cliffs.options import argument_parser
from benchmarks.every_command.data import Data
from benchmarks.every_command.measuring import MAX_RATIO, Client, Cost, flushed_cpu_us, measure
from benchmarks.every_command.rows import CORE_ROWS, MODULE_ROWS, Row

TITLE_WIDTH = 72


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argument_parser("benchmarks.every_command", __doc__)
    parser.add_argument(
        "--redis", default="redis-server", metavar="PROGRAM", help="the peer for JSON and Bloom"
    )
    parser.add_argument(
        "--module", type=Path, action="append", default=[], metavar="FILE", help="a module for that peer"
    )
    parser.add_argument("--keys", type=int, default=200, help="the keys that a row is spread over")
    parser.add_argument("--seconds", type=float, default=0.4, help="the duration of a row")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    options = parser.parse_args()
    if options.keys < 1:
        parser.error("--keys must be positive")
    if options.module and not shutil.which(options.redis):
        parser.error(f"--module needs the program {options.redis}")
    if missing := [str(path) for path in options.module if not path.is_file()]:
        parser.error(f"no such module: {', '.join(missing)}")
    if not selected(CORE_ROWS + MODULE_ROWS, options):
        parser.error("no row matches --only")
    return options


def selected(rows: Iterable[Row], options: argparse.Namespace) -> list[Row]:
    """Return the rows whose title matches --only."""
    return [row for row in rows if re.search(options.only, row.title)]


def start_peer(
    program: str, port: int, modules: Iterable[Path] = ()
) -> AbstractContextManager[servers.Server]:
    """Run Valkey, or Redis with the same settings."""
    settings = ("--appendfsync", "everysec", *flat(("--loadmodule", path.resolve()) for path in modules))
    return servers.peer(
        "valkey", port, settings=settings, program=Path(shutil.which(program) or program).absolute()
    )


def run_rows(
    node: Client, peer: Client | None, data: Data, rows: Sequence[Row], seconds: float
) -> Iterator[tuple[Row, Cost]]:
    """Measure and print rows."""
    for row in rows:
        cost = measure(node, peer if peer and peer.knows(row.command_names) else None, data, row, seconds)
        comparison = f"{cost.peer_us:9.1f}{cost.ratio:7.0f}" if cost.peer_us else "  no peer"
        print(f"{row.title[: TITLE_WIDTH - 2]:{TITLE_WIDTH}}{cost.comity_us:9.1f}{comparison}", flush=True)
        yield row, cost


def fill(node: Client, peer: Client | None, batches: Iterable[list[Command]]) -> None:
    """Send each batch to the node, and to the peer if that has its commands."""
    flushed_cpu_us(node)  # This waits until the node accepts writes.
    for batch in batches:
        node.send(batch)
        if peer and peer.knows([batch[0][0]]):
            peer.send(batch)


def print_summary(peer_name: str, costs: dict[Row, Cost]) -> None:
    """Print the median ratio, the rows above the limit, and the kinds of rows that had no peer."""
    if ratios := {row.title: cost.ratio for row, cost in costs.items() if cost.peer_us}:
        above = sorted(((ratio, title) for title, ratio in ratios.items() if ratio > MAX_RATIO), reverse=True)
        print(
            f"The median ratio to {peer_name} is {median(ratios.values()):.1f}. "
            f"{len(above)} of {len(ratios)} rows are above {MAX_RATIO}."
        )
        for ratio, title in above:
            print(f"{ratio:7.0f}  {title}")
    if alone := [row.kind for row, cost in costs.items() if not cost.peer_us]:
        kinds = ", ".join(dict.fromkeys(alone))
        print(f"{len(alone)} rows were not judged, for lack of a {peer_name} with their commands: {kinds}.")


def main() -> int:
    """Measure the rows, and print a table for each peer."""
    options = parse_options()
    data = Data(options.keys)
    parts = (
        ("Valkey", "valkey-server", (), CORE_ROWS, data.for_core_rows),
        ("Redis", options.redis, options.module, MODULE_ROWS, data.for_module_rows),
    )
    results: dict[Row, Cost] = {}
    for name, program, modules, all_rows, batches in parts:
        if not (rows := selected(all_rows, options)):
            continue
        with ExitStack() as stack:
            node, peer = (
                Client(stack.enter_context(servers.comity(options.comity, options.base_port, 1))),
                None,
            )
            if shutil.which(program) and not options.no_peers:
                peer = Client(stack.enter_context(start_peer(program, options.base_port + 50, modules)))
            fill(node, peer, batches())
            print(f"{'CPU time (µs)':{TITLE_WIDTH}}{'comity':>9}{name:>9}{'ratio':>7}")
            costs = dict(run_rows(node, peer, data, rows, options.seconds))
        print_summary(name, costs)
        results |= costs
    if options.json:
        records = [
            {"kind": row.kind, "title": row.title, "name": "; ".join(row.command_names), **cost._asdict()}
            for row, cost in results.items()
        ]
        options.json.write_text(json.dumps(records, indent=1))
    return int(any(cost.ratio > MAX_RATIO for cost in results.values()))


if __name__ == "__main__":
    sys.exit(main())
