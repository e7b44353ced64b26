"""Time importing, restarting, splitting, replacing a node, backing up and restoring, at several sizes.

The results are saved after each step. The exit code is 1 if a step fails or a goal is missed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.machine import facts
from benchmarks.sizing.report import MIB, Measurement, markdown, medians, missed_goals
from benchmarks.sizing.steps import measure


def save(out: Path, results: list[Measurement], sizes: list[int], machine: dict[str, Any]) -> None:
    """Replace `sizing.json` and `sizing.md`, each atomically."""
    document = {"machine": machine, "results": list(map(asdict, results)), "missed": missed_goals(results)}
    files = {"sizing.json": json.dumps(document, indent=1), "sizing.md": markdown(results, sizes, machine)}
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
    options = parser.parse_args()
    sizes, machine = sorted(set(options.keys)), facts()
    if min(sizes[0], options.repeats) < 1:
        parser.error("--keys and --repeats must be 1 or more")
    if not 0 <= options.base_port <= 65_524:
        parser.error("--base-port must be between 1 and 65524")
    options.out.mkdir(parents=True, exist_ok=True)
    results: list[Measurement] = []
    runs: list[Measurement] = []
    for keys in [sizes[0]] * (options.repeats if sizes[1:] else 1) + sizes[1:]:
        directory = Path(tempfile.mkdtemp(prefix="comity-sizing-"))
        print(f"{keys:,} keys, in {directory}", flush=True)
        for found in measure(keys, directory, options.base_port):
            runs.append(found)
            results = medians(runs)
            save(options.out, results, sizes, machine)
            peaks = ", ".join(f"{name} {each.peak_bytes // MIB} MiB" for name, each in found.memory.items())
            figures = f"{found.seconds:7.1f} s, CPU {found.cpu_seconds:7.1f} s  {peaks}"
            print(f"  {found.step:15}{found.error or figures}", flush=True)
        if not runs[-1].error:  # After a failure, the logs and the data are kept.
            shutil.rmtree(directory)
    missed = missed_goals(results)
    print("\n".join(f"missed: {each}" for each in missed) or "all goals were met")
    print(f"the results are in {options.out / 'sizing.md'} and sizing.json")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
