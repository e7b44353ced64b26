"""Measure what the order of a pipeline across shards costs, beside a release that did not keep it.

Each client sends one pipeline at a time to a keyspace of four shards. A row is the nodes' CPU time for one
pipeline. The builds take turns on clusters that stay up, and each figure is the median of the rounds.
"""

import random
import re
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count, product
from statistics import median

from benchmarks.cliffs.connection import Command
from benchmarks.cliffs.options import argument_parser
from benchmarks.shared_keys import CLIENTS, Sample, median_ratio, start_loads
from benchmarks.systems import RELEASE

MAX_RATIOS = {"own": 2.5, "shared": 4}
"""The targets, by the keys that the clients use."""
KINDS: dict[str, Callable[[int, int, str], Command]] = {
    "SET": lambda _, __, key: ("SET", key, 1),
    "GET": lambda _, __, key: ("GET", key),
    "INCR and GET": lambda _, at, key: ("GET" if at % 2 else "INCR", key),
    "INCR with ID": lambda client, _, key: (
        "CLIENT",
        "ONCE",
        f"client{client}",
        next(_sequence),
        "INCR",
        key,
    ),
}
"""Each returns a command, given the client, its place in the pipeline and its key."""
LENGTHS = (3, 10, 100)
CROWDS = ((1, "own"), (CLIENTS, "own"), (CLIENTS, "shared"))
_sequence = count(1)


def pipeline(kind: str, length: int, keys: str, client: int) -> list[Command]:
    """Return a client's next pipeline, on some of 100 keys."""
    prefix = f"key:{client}" if keys == "own" else "key"
    numbers = random.sample(range(100), length)
    return [KINDS[kind](client, at, f"{prefix}:{number}") for at, number in enumerate(numbers)]


def main() -> None:
    """Print a table, and fail if a row misses its target."""
    parser = argument_parser("benchmarks.pipelines", __doc__)
    parser.add_argument("--baseline", default=RELEASE, metavar="BUILD", help="a comity program or a commit")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    options, misses = parser.parse_args(), []
    rows = {
        f"{length} {kind}, {clients} on {keys} keys": (kind, length, clients, keys)
        for kind, length, (clients, keys) in product(KINDS, LENGTHS, CROWDS)
        if "ID" not in kind or length == 10
    }
    print(f"{'':42}{'CPU us':>8}{'ratio':>7}  longest wait")
    with ExitStack() as stack:
        loads = start_loads(stack, options)
        for title in filter(partial(re.search, options.only), rows):
            kind, length, clients, keys = rows[title]
            requests = max(2 * clients, 3000 // length if clients > 1 else 300 // (length // 10 + 5))
            samples: dict[str, list[Sample]] = defaultdict(list)
            for number in range(options.rounds):
                for name in sorted(loads, reverse=bool(number % 2)):
                    samples[name].append(
                        loads[name].run(partial(pipeline, kind, length, keys), requests, clients)
                    )
            own, ratio = samples["this"], median_ratio(samples["this"], samples["old"])
            cpu_us, wait_s = median(each.cpu_us for each in own), max(each.longest_wait_s for each in own)
            print(f"{title:42}{cpu_us:8.0f}{ratio:7.2f}  {wait_s:.2f} s", flush=True)
            if ratio > MAX_RATIOS[keys]:
                misses.append(f"{title}: the target is a ratio of {MAX_RATIOS[keys]}")
    sys.exit("\n".join(misses) or None)


if __name__ == "__main__":
    main()
