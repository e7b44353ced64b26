"""Measure the tasks that touch a whole data set, on three nodes and at several sizes.

The results are saved after each step. The exit code is 1 if a step fails or a goal is missed.
"""

import argparse
import json
import shlex
import shutil
import sys
import tempfile
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

from benchmarks.machine import facts
from benchmarks.sizing.data import VALUE_BYTES
from benchmarks.sizing.plan import DEFAULT_STEPS, STEP_TITLES, Plan
from benchmarks.sizing.report import MIB, Measurement, markdown, medians, missed_goals
from benchmarks.sizing.steps import measure


def save(
    out: Path, results: list[Measurement], sizes: list[int], machine: dict[str, Any], plan: Plan
) -> None:
    """Replace `sizing.json` and `sizing.md`, each atomically."""
    document = {"machine": machine, "results": list(map(asdict, results)), "missed": missed_goals(results)}
    steps = [STEP_TITLES[step] for step in plan.steps]
    page = markdown(results, sizes, machine, steps, shlex.join(sys.argv[1:]))
    files = {"sizing.json": json.dumps(document, indent=1), "sizing.md": page}
    for name, text in files.items():
        (out / f"{name}.new").write_text(text)
        (out / f"{name}.new").replace(out / name)


def main() -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sizing", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000_000, 10_000_000], help="the sizes")
    parser.add_argument("--repeats", type=int, default=3, help="the runs of the smallest, noisiest size")
    parser.add_argument("--out", type=Path, default=Path("results"), help="the directory for the results")
    parser.add_argument("--base-port", type=int, default=0, help="the first of 12 ports (default: free ones)")
    parser.add_argument("--steps", nargs="+", choices=STEP_TITLES, default=[*DEFAULT_STEPS], help="in order")
    parser.add_argument("--value-bytes", type=int, default=VALUE_BYTES, help="the size of a value")
    parser.add_argument("--mixed", action="store_true", help="include TTLs, hashes, lists and sorted sets")
    parser.add_argument("--encrypt", action="store_true", help="encrypt the nodes and the backup")
    parser.add_argument("--default-settings", action="store_true", help="keep the scrub and the backup rate")
    parser.add_argument("--check-all", action="store_true", help="compare every key after every step")
    parser.add_argument("--away-s", type=float, default=120.0, help="how long a reboot takes")
    parser.add_argument("--source", type=Path, help="measure the src directory of another checkout")
    options = parser.parse_args()
    sizes, machine = sorted(set(options.keys)), facts()
    if min(sizes[0], options.repeats, options.value_bytes) < 1:
        parser.error("--keys, --repeats and --value-bytes must be 1 or more")
    try:
        plan = Plan(**{each.name: getattr(options, each.name) for each in fields(Plan)})
    except ValueError as error:
        parser.error(str(error))
    options.out.mkdir(parents=True, exist_ok=True)
    results: list[Measurement] = []
    runs: list[Measurement] = []
    for keys in [sizes[0]] * (options.repeats if sizes[1:] else 1) + sizes[1:]:
        directory = Path(tempfile.mkdtemp(prefix="comity-sizing-"))
        print(f"{keys:,} keys, in {directory}", flush=True)
        for found in measure(keys, directory, plan):
            runs.append(found)
            results = medians(runs)
            save(options.out, results, sizes, machine, plan)
            peaks = ", ".join(f"{name} {each.peak_bytes // MIB} MiB" for name, each in found.memory.items())
            figures = f"{found.seconds:7.1f} s, CPU {found.cpu_seconds:7.1f} s  {peaks}"
            print(f"  {found.step:18}{found.error or figures}", flush=True)
        if not runs[-1].error:  # After a failure, the logs and the data are kept.
            shutil.rmtree(directory)
    missed = missed_goals(results)
    print("\n".join(f"missed: {each}" for each in missed) or "all goals were met")
    print(f"the results are in {options.out / 'sizing.md'} and sizing.json")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
