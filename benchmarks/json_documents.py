"""Compare the CPU time of JSON.SET and JSON.GET with that of SET and GET, for the same 1 kB of text.

The CPU time is summed over three nodes. Each round runs the plain command and the JSON command in alternating
order, and the ratio is the median over the rounds. Kvrocks, with one node, is measured too if it is on PATH.

Use an idle machine. The exit code is 1 if a ratio of comity exceeds the goal.
"""

import argparse
import json
import random
import shutil
import sys
from collections.abc import Callable
from contextlib import closing
from statistics import median

from benchmarks.cliffs.connection import Command
from benchmarks.cliffs.load import measure
from benchmarks.cliffs.operations import Steps
from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.rows import Row
from benchmarks.cliffs.servers import KEYS, Server, comity, peer

MAX_RATIO = 2.0
_WORDS = [
    "order",
    "parcel",
    "depot",
    "express",
    "gift",
    "return",
    "fragile",
    "morning",
    "gate",
    "blue",
    "north",
    "café",
]


def order(number: int) -> bytes:
    """Return an order of about 1,000 bytes and 60 values, written as redis-py writes it."""
    generator = random.Random(number)

    def text(words: int) -> str:
        return " ".join(generator.choices(_WORDS, k=words))

    document = {
        "id": f"{generator.getrandbits(128):032x}",
        "created_ms": 1_700_000_000_000 + number,
        "status": "paid",
        "is_gift": number % 5 == 0,
        "coupon": None,
        "customer": {
            "id": generator.randrange(10**6),
            "name": text(2),
            "email": f"customer-{number}@example.com",
            "address": {"street": text(3), "city": text(1), "location": [generator.uniform(-90, 90), 13.405]},
        },
        "items": [
            {
                "sku": f"SKU-{generator.randrange(10**8):08}",
                "title": text(4),
                "quantity": generator.randint(1, 9),
                "price": generator.randrange(10_000) / 100,
                "tags": generator.sample(_WORDS, 2),
            }
            for _ in range(4)
        ],
        "note": text(25),
    }
    return json.dumps(document).encode()


ORDERS = [order(number) for number in range(KEYS)]
Make = Callable[[int], Command]
"""Returns a command, given the number of a key."""
PAIRS: dict[str, tuple[Make, Make]] = {
    "SET": (lambda n: ("SET", f"text:{n}", ORDERS[n]), lambda n: ("JSON.SET", f"json:{n}", "$", ORDERS[n])),
    "GET": (lambda n: ("GET", f"text:{n}"), lambda n: ("JSON.GET", f"json:{n}")),
}
"""Each plain command, and its JSON counterpart."""


def fill(server: Server) -> None:
    """Write every key as a string and as a document."""
    with closing(server.connect()) as connection:
        for make in PAIRS["SET"]:
            for start in range(0, KEYS, 500):
                connection.pipeline([make(number) for number in range(start, start + 500)])


def cpu_us(server: Server, make: Make, options: argparse.Namespace) -> float:
    """Return the server's CPU time per command in one run."""

    def operation(server: Server, client: int, done: int) -> Steps:
        replies = yield [make(random.randrange(KEYS)) for _ in range(options.pipeline)]
        assert all(replies), "a key is missing"

    sample = measure(server, Row("JSON", operation), options.clients, options.seconds)
    return sample.cpu_us / options.pipeline


def compare(server: Server, name: str, options: argparse.Namespace) -> float:
    """Print a row of the table for one of `PAIRS`, and return its ratio."""
    orders = [(number % 2, 1 - number % 2) for number in range(options.rounds)]
    rounds = [{side: cpu_us(server, PAIRS[name][side], options) for side in sides} for sides in orders]
    ratios = [times[1] / times[0] for times in rounds]
    costs = " | ".join(f"{median(times[side] for times in rounds):.1f} µs" for side in (0, 1))
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"| {server.name} | {name} | {costs} | {median(ratios):.2f} | {spread} |", flush=True)
    return median(ratios)


def main() -> int:
    """Run the rounds, and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.json_documents",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--pipeline", type=int, default=1, help="the commands that a client sends at once")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=4.0, help="the CPU time of a run, with its flushes")
    parser.add_argument("--base-port", type=int, default=17000)
    options = parser.parse_args()
    if min(options.rounds, options.pipeline, options.clients) < 1:
        parser.error("--rounds, --pipeline and --clients must be positive")
    print("| Server | Command | Plain | JSON | Ratio | Range |\n|---|---|--:|--:|--:|--:|")
    with comity(THIS_BUILD, options.base_port) as server:
        fill(server)
        ratios = [compare(server, name, options) for name in PAIRS]
    if shutil.which("kvrocks"):
        with peer("kvrocks", options.base_port + 50) as server:
            fill(server)
            for name in PAIRS:
                compare(server, name, options)
    return int(max(ratios) > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
