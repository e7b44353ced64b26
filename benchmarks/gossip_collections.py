"""Compare the CPU time of commands on one element of a small and of a large gossip collection.

The CPU time is summed over three nodes. Each command picks a random existing element, so the sizes stay the
same; in gossip such a SADD is still a write. The last row also adds and removes new members. Each round runs
both sizes in alternating order, and the ratio is the median over the rounds.

The exit code is 1 if a ratio exceeds the goal.
"""

import argparse
import random
import sys
from collections.abc import Callable
from contextlib import closing
from statistics import median

from benchmarks.cliffs.connection import Command, flat, wait_for
from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.servers import Server, comity, settle

MAX_RATIO = 2.0
SIZES = SMALL, LARGE = 1000, 100_000
FILL_STEP = 12_500
OPERATIONS: dict[str, Callable[[int, int], list[Command]]] = {
    "SADD": lambda size, n: [("SADD", f"k:set{size}", f"member:{n}")],
    "HSET": lambda size, n: [("HSET", f"k:hash{size}", f"field:{n}", random.randbytes(16))],
    "SISMEMBER": lambda size, n: [("SISMEMBER", f"k:set{size}", f"member:{n}")],
    "SADD and SREM": lambda size, n: [(name, f"k:set{size}", f"new:{n}") for name in ("SADD", "SREM")],
}
"""The commands of each row, given the size of the collection and the number of an element."""


def fill(server: Server, size: int) -> None:
    """Create a set and a hash with `size` elements on all nodes."""
    with closing(server.connect()) as connection:
        for start in range(0, size, FILL_STEP):
            numbers = range(start, min(size, start + FILL_STEP))
            connection("SADD", f"k:set{size}", *(f"member:{n}" for n in numbers))
            connection("HSET", f"k:hash{size}", *flat((f"field:{n}", bytes(16)) for n in numbers))
    wait_for(lambda: all(server.admin("HLEN", f"k:hash{size}", node=n) == size for n in range(3)), "the data")


def cpu_us(server: Server, name: str, size: int, options: argparse.Namespace) -> float:
    """Return the nodes' CPU time per operation in one run, with the background work that it leaves."""
    with closing(server.connect()) as connection:
        before = sum(server.cpu_us())
        for _ in range(options.requests):
            numbers = random.choices(range(size), k=options.pipeline)
            connection.pipeline([command for n in numbers for command in OPERATIONS[name](size, n)])
        settle(server, 0.5)
    operations: int = options.requests * options.pipeline
    return (sum(server.cpu_us()) - before) / operations


def compare(server: Server, name: str, options: argparse.Namespace) -> float:
    """Print a row of the table, and return its ratio."""
    orders = [SIZES[::-1] if number % 2 else SIZES for number in range(options.rounds)]
    rounds = [{size: cpu_us(server, name, size, options) for size in sizes} for sizes in orders]
    ratios = [times[LARGE] / times[SMALL] for times in rounds]
    costs = " | ".join(f"{median(times[size] for times in rounds):,.0f}" for size in SIZES)
    print(f"| {name} | {costs} | {median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |", flush=True)
    return median(ratios)


def main() -> int:
    """Run the rounds, and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gossip_collections",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--requests", type=int, default=250, help="the requests of one run")
    parser.add_argument("--pipeline", type=int, default=1, help="the operations in one request")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--base-port", type=int, default=17000)
    options = parser.parse_args()
    if min(options.rounds, options.pipeline, options.requests) < 1:
        parser.error("--rounds, --pipeline and --requests must be positive")
    with comity(THIS_BUILD, options.base_port) as server:
        server.change("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip")
        for size in SIZES:
            fill(server, size)
        settle(server, 10)
        print(f"| Command | {SMALL:,} (µs) | {LARGE:,} (µs) | Ratio | Range |\n|---|--:|--:|--:|--:|")
        ratios = [compare(server, name, options) for name in OPERATIONS]
    return int(max(ratios) > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
