"""Measure etcd's API on three nodes and three fronts.

The first table gives the CPU time of a call beside that of three etcd members, and needs etcd and its Go
client. The second shows what heavy uses do to a Redis client, and to two clients of the same front.
The exit code is 0 only if every row is within its limits.
"""

import argparse
import signal
import sys

from benchmarks.etcd_api.costs import COSTS, compare
from benchmarks.etcd_api.isolation import BURDENS, NEEDS, disturb


def main() -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.etcd_api", description=__doc__)
    groups = {"costs": list(COSTS), "isolation": list(BURDENS)}
    add = parser.add_argument
    add("--only", nargs="+", choices=[*groups, *COSTS, *BURDENS], default=list(groups), help="rows or tables")
    add("--rounds", type=int, default=3, help="rounds of each row of costs (default: 3)")
    add("--gb", type=float, default=1.0, help="the size of the store (default: 1)")
    options = parser.parse_args()
    if options.rounds < 1 or options.gb <= 0:
        parser.error("--rounds and --gb must be above 0")
    rows = {row for name in options.only for row in groups.get(name, [name])}
    rows |= {NEEDS[row] for row in rows if row in NEEDS}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The servers must not outlive the run.
    missed = []
    if names := [name for name in COSTS if name in rows]:
        missed += compare(names, options.rounds)
    if names := [name for name in BURDENS if name in rows]:
        missed += disturb(names, round(options.gb * 1e9))
    print("\n".join(f"missed: {each}" for each in missed) or "all limits were met")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
