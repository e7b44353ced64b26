"""Compare three comity nodes with Valkey 9 on generated commands.

    python -m tests.differential --seeds 0:200
    python -m tests.differential --seeds 17:18     # replay one seed

The servers start on free loopback ports. The exit code is 0 if all replies agree, 1 if some do not, and 2 if
valkey-server is missing or a server stops answering.
"""

import argparse
import math
import sys
import time
from contextlib import nullcontext
from itertools import takewhile

from tests.differential.comparison import Comparison, count_commands
from tests.differential.servers import InMemory, comity_processes, valkey, valkey_program


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", default="0:200", metavar="FIRST:END")
    parser.add_argument("--steps", default=100, type=int, help="the number of steps of each seed")
    parser.add_argument("--shrink", default=200, type=int, help="the most runs spent on shrinking a failure")
    parser.add_argument("--in-memory", action="store_true", help="run the nodes in this process")
    parser.add_argument("--seconds", default=math.inf, type=float, help="start no seed after this time")
    options = parser.parse_args()
    if (program := valkey_program()) is None:
        print("valkey-server 9 is not installed")
        return 2
    deadline = time.monotonic() + options.seconds
    seeds = takewhile(lambda _: time.monotonic() < deadline, range(*map(int, options.seeds.split(":"))))
    failed: dict[str, list[int]] = {}
    passed = commands = 0
    cluster = nullcontext(InMemory()) if options.in_memory else comity_processes()
    with valkey(program) as reference, cluster as tested:
        comparison = Comparison(tested, reference)
        for seed in seeds:
            steps = comparison.steps(seed, options.steps)
            try:
                if not (found := comparison.run(seed, steps)):
                    passed += 1
                    commands += count_commands(steps)
                    continue
                alike = failed.setdefault(found.words[0].decode().upper(), [])
                alike.append(seed)
                shrunk = comparison.check(seed, steps, options.shrink) if len(alike) == 1 else None
            except OSError as error:
                print(f"seed {seed}: a server stopped answering: {error!r}")
                return 2
            print(shrunk or f"seed {seed}: {found}", flush=True)
    print(f"{passed} seeds agree, with {commands:,} commands")
    if failed:
        print(f"the others, by command: {failed}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
