"""Measure features beside plain commands, each as a ratio to a peer in the same run.

A row is CPU time unless it says otherwise, as the median of rounds in which comity and its peer take turns.
comity has one node, and Valkey an fsync for every write. The limits of search and of a lock's hand-over are
goals; the others catch a regression. The exit code is 1 while a row is over its limit.
"""

import argparse
import signal
import sys
from collections.abc import Callable

from benchmarks.features import commands, library, locks, search, tools
from benchmarks.features.bench import HEADING, Bench
from benchmarks.systems import RELEASE

GROUPS: dict[str, Callable[[Bench], None]] = {
    "start": tools.start,
    "clients": library.clients,
    "messages": commands.messages,
    "values": commands.values,
    "bulk": tools.bulk,
    "search": search.search,
    "locks": locks.locks,
    "library": library.library,
}


def main() -> None:
    """Print a table, and fail if a row misses its limit."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.features", description=__doc__)
    add = parser.add_argument
    add("groups", nargs="*", choices=GROUPS, metavar="GROUP", help=f"{', '.join(GROUPS)} (default: all)")
    add("--sizes", nargs="+", type=int, default=[10_000, 100_000], help="the numbers of documents to search")
    add("--keys", type=int, default=100_000, help="the number of keys in the group bulk")
    add("--rounds", type=int, default=5)
    add("--baseline", default=RELEASE, metavar="BUILD", help="a comity program or a commit, for search")
    add("--base-port", type=int, default=17000, help="the first of 600 ports on 127.0.0.1")
    options = parser.parse_args()
    if options.rounds < 1 or min(options.keys, *options.sizes) < options.rounds:
        parser.error("--rounds must be at least 1, and at most --keys and each of --sizes")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The servers must not outlive the run.
    print(HEADING)
    misses = []
    for name in options.groups or GROUPS:
        with Bench(options) as bench:
            GROUPS[name](bench)
        misses += bench.misses
    sys.exit("\n".join(misses) or None)


if __name__ == "__main__":
    main()
