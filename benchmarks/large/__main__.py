"""Take one large store through deletions, a restart, a new replica, a backup, a restore and a flush.

The node has default settings and a memory budget of 512 MiB, and serves a steady reader and writer. The exit
code is 0 only if every stage finishes, no process exceeds its memory, the restart takes under 10 s of CPU
time, and outside the restart no client gets an error or waits over a second, and no election happens.
"""

import argparse
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.large.report import GB
from benchmarks.large.stages import NEEDS, STAGES, Plan, Run
from benchmarks.sizing.data import DataSet

MIN_KEYS = 100


def parse_arguments() -> tuple[Plan, list[str], bool]:
    """Return the plan, its stages, and whether to keep the loaded node."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    add = parser.add_argument
    add("directory", type=Path, help="for all files; they take up to three times the size")
    add("--gb", type=float, default=15.0, help="the size of all values (default: 15)")
    add("--value-bytes", type=int, default=2000, help="the size of a value (default: 2000)")
    add("--stages", nargs="+", choices=STAGES, default=STAGES, help="without load, use the kept node")
    add("--keep-loaded", action="store_true", help="keep the loaded node for later runs; needs more space")
    add("--backup-rate", help="the backup's --rate, such as 200mb (default: the backup's own)")
    add("--base-port", type=int, default=7401, help="the first of 9 ports (default: 7401)")
    options = parser.parse_args()
    if options.value_bytes < 1 or (keys := round(options.gb * GB / options.value_bytes)) < MIN_KEYS:
        parser.error(f"--gb and --value-bytes must give at least {MIN_KEYS} keys")
    data, directory = DataSet(keys, options.value_bytes), options.directory.resolve()
    plan = Plan(data, directory, options.base_port, options.backup_rate)
    stages = [stage for stage in STAGES if stage in options.stages]
    for stage in stages:
        if NEEDS.get(stage, stage) not in stages:
            parser.error(f"the stage {stage} needs {NEEDS[stage]}")
    if "load" not in stages and not plan.loaded.is_dir():
        parser.error(f"{plan.loaded} does not exist; run the stage load with --keep-loaded first")
    return plan, stages, options.keep_loaded


def main() -> int:
    """Run the benchmark, and return the exit code."""
    plan, stages, keeps_loaded = parse_arguments()
    plan.directory.mkdir(parents=True, exist_ok=True)
    home = Path(tempfile.mkdtemp(prefix="run-", dir=plan.directory))
    missed, failed = [], set()
    with ExitStack() as stack:
        run = Run(stack, plan, home)
        run.start(is_loaded="load" not in stages)
        for stage in stages:
            if failed & {"load", NEEDS.get(stage)}:
                print(f"{stage}: skipped, because a stage that it needs failed", flush=True)
                failed.add(stage)
                continue
            result = run.measure(stage)
            print(result.describe(), flush=True)
            missed += [f"{stage}: {goal}" for goal in result.missed_goals()]
            if result.error:
                failed.add(stage)
            elif stage == "load" and keeps_loaded:
                run.keep_loaded()
    print("\n".join(f"missed: {each}" for each in missed) or "all goals were met")
    if failed:
        print(f"the logs and the data are in {home}")
    elif missed:
        for folder in filter(Path.is_dir, list(home.iterdir())):
            shutil.rmtree(folder)
        print(f"the logs are in {home}")
    else:
        shutil.rmtree(home)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
