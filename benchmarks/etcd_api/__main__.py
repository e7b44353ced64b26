"""Measure etcd's API on three nodes and three fronts.

The first table gives the CPU time of a call beside that of three etcd members, and needs etcd and its Go
client. The second shows what heavy uses do to a Redis client, and to two clients of the same front.
The third gives the cost of watchers that resume far back, and needs etcd.
The exit code is 0 only if every row is within its limits.
"""

import argparse
import signal
import sys

from benchmarks.etcd_api.burdens import WATCHERS
from benchmarks.etcd_api.costs import COSTS, compare
from benchmarks.etcd_api.isolation import BURDENS, NEEDS, disturb
from benchmarks.etcd_api.resuming import SHAPES, resume


def main() -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.etcd_api", description=__doc__)
    groups = {"costs": list(COSTS), "isolation": list(BURDENS), "resuming": list(SHAPES)}
    add = parser.add_argument
    choices = [*groups, *COSTS, *BURDENS, *SHAPES]
    add("--only", nargs="+", choices=choices, default=list(groups), help="rows or tables")
    add("--rounds", type=int, default=3, help="rounds of each row of costs (default: 3)")
    add("--gb", type=float, default=1.0, help="the size of the store (default: 1)")
    add("--changes", type=int, default=10**6, help="how far back watchers resume (default: 1000000)")
    add("--streams", type=int, nargs="+", default=[1, WATCHERS], help="their streams (default: 1 1000)")
    add("--nodes", type=int, choices=(1, 3), default=3, help="the nodes that serve them (default: 3)")
    options = parser.parse_args()
    if min(options.rounds, options.gb, options.changes) <= 0:
        parser.error("--rounds, --gb and --changes must be above 0")
    if not all(0 < count <= WATCHERS for count in options.streams):
        parser.error(f"--streams must be between 1 and {WATCHERS}")
    rows = {row for name in options.only for row in groups.get(name, [name])}
    rows |= {NEEDS[row] for row in rows if row in NEEDS}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The servers must not outlive the run.
    missed = []
    if names := [name for name in COSTS if name in rows]:
        missed += compare(names, options.rounds)
    if names := [name for name in BURDENS if name in rows]:
        missed += disturb(names, round(options.gb * 1e9))
    if names := [name for name in SHAPES if name in rows]:
        missed += resume(names, options.changes, options.streams, options.nodes)
    print("\n".join(f"missed: {each}" for each in missed) or "all limits were met")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
