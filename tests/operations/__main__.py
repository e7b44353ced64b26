"""Run seeds of the generated operator: `python -m tests.operations --seeds 20 --actions 100`."""

import argparse
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.operations.run import NAMES, Run, Tally


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.operations", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--actions", type=int, default=100, help="the number of actions in each seed")
    parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at once")
    parser.add_argument("--only", nargs="+", choices=NAMES, default=NAMES, metavar="ACTION")
    parser.add_argument("--without", nargs="+", choices=NAMES, default=(), metavar="ACTION")
    parser.add_argument("--keep-going", action="store_true", help="continue after a seed's first finding")
    options = parser.parse_args()
    names = set(options.only) - set(options.without)

    def run_seed(seed: int) -> Run:
        home, began_s = Path(tempfile.mkdtemp(prefix=f"operator-{seed}-")), time.monotonic()
        run = Run(seed, home, options.actions, names, options.keep_going)
        run.execute()
        findings = run.world.findings
        verdict = f"FAILED, see {home}/actions.log" if findings else "passed"
        summary = f"{run.tally.outcomes.total()} actions in {time.monotonic() - began_s:.0f} s"
        print("\n".join([f"seed {seed}: {summary}, {verdict}", *findings]), flush=True)
        if not findings:
            shutil.rmtree(home, ignore_errors=True)
        return run

    tally, has_failed = Tally(), False
    with ThreadPoolExecutor(options.jobs) as pool:
        for run in pool.map(run_seed, range(options.seed, options.seed + options.seeds)):
            tally.add(run.tally)
            has_failed |= bool(run.world.findings)
    print("\n".join(tally.lines()))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
