"""Run the soak test: all features together on real processes, under faults. It needs root, ip and iptables.

The exit code is 0 if the run passed, 1 if a check failed, 2 if it could not start, and 4 if no check failed
but the run was too short to test everything.
"""

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.soak.run import PLANTS, Soak

from comity.chaos import exit_codes
from comity.chaos.network import CannotCutLinks


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="duration of the workload (default: 60)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the clients and the faults (default: 1)")
    parser.add_argument("--rate", type=float, default=200.0, help="client steps per second (default: 200)")
    parser.add_argument("--directory", type=Path, help="a new directory for the data, logs and samples")
    parser.add_argument("--plant", choices=PLANTS, default="", help="plant a defect that must fail the run")
    options = parser.parse_args()
    if not (options.minutes > 0 and options.rate > 0):
        parser.error("--minutes and --rate must be above 0")
    if options.directory and options.directory.exists():
        parser.error(f"{options.directory} already exists")
    directory = options.directory or Path(tempfile.mkdtemp(prefix="comity-soak-"))
    log = partial(print, flush=True)
    log(f"seed {options.seed}; the data, logs and samples are in {directory}")
    try:
        result = Soak(directory, 60 * options.minutes, options.seed, options.rate, options.plant, log).run()
    except CannotCutLinks as error:
        parser.error(str(error))
    log(", ".join(f"{name} {count:,}" for name, count in sorted(result.counts.items())))
    for problem in result.problems:
        log(f"FAILED: {problem}")
    if result.problems:
        return exit_codes.BROKEN
    log(f"no check failed, but not tested: {', '.join(result.untested)}" if result.untested else "passed")
    return exit_codes.NOTHING_TESTED if result.untested else exit_codes.HELD


if __name__ == "__main__":
    sys.exit(main())
