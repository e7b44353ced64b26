"""Run the self-tests' default campaign, and report the branches of the request path that it never ran.

    python -m tools.branch_coverage raft=500 chain=100 primary-backup=100 --jobs 2

Each seed is checked as in `python -m comity_selftest`. The exit status is 1 if a seed fails or has no
verdict, or if less than `GOAL` of the request path's branches ran.
"""

import argparse
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path

import coverage

PACKAGES = ("node/txn", "node/dispatch", "node/fast_path", "store/scripts")
GOAL = 0.9
"""The share of the branches of `PACKAGES` that must run."""

Packages = tuple[str, ...]


def _folders(packages: Packages) -> list[Path]:
    """Return the packages' folders without importing them, which would run branches unmeasured."""
    spec = find_spec("comity")
    assert spec is not None
    assert spec.origin is not None
    return [Path(spec.origin).parent / package for package in packages]


def _measurement(folder: Path, packages: Packages, suffix: bool) -> coverage.Coverage:
    include = [f"{each}/*" for each in _folders(packages)]
    return coverage.Coverage(folder / "branches", data_suffix=suffix, branch=True, include=include)


@cache
def _started(folder: Path, packages: Packages) -> coverage.Coverage:
    measurement = _measurement(folder, packages, suffix=True)
    measurement.start()
    return measurement


def run_measured(
    folder: Path, packages: Packages, only_generated: bool, task: tuple[str, int]
) -> tuple[str, int]:
    """Run one seed. Return what went wrong, or "", and the number of generated rounds."""
    measurement = _started(folder, packages)
    from comity.simulator.campaign import Plan, run_seed
    from comity.simulator.extension import extended_by
    from comity.simulator.workload_table import options_among, workloads
    from comity_selftest import SUITE

    protocol, seed = task
    with extended_by(SUITE):
        every = tuple(options_among(workloads()))
        plan = (
            Plan(protocol=protocol, only="generated")
            if only_generated
            else Plan(protocol=protocol, also=every)
        )
        result, _ = run_seed(plan, seed)
    measurement.save()
    if result.violation is not None:
        return f"{result.violation.kind}: {result.violation.detail.splitlines()[0]:.300}", result.rounds
    return "undecided" if result.unknown_keys or result.undecided_rounds else "", result.rounds


def report(folder: Path, packages: Packages) -> float:
    """Print the lines with branches that never ran (`*` marks those where some did). Return the share run."""
    measurement = _measurement(folder, packages, suffix=False)
    measurement.combine(keep=True)
    ran = total = 0
    for package, path in zip(packages, _folders(packages), strict=True):
        ran_before, total_before = ran, total
        for file in sorted(path.rglob("*.py")):
            counts = measurement.branch_stats(str(file))
            total += sum(exits for exits, _ in counts.values())
            ran += sum(taken for _, taken in counts.values())
            missing = [
                str(line) if not taken else f"{line}*"
                for line, (exits, taken) in counts.items()
                if taken < exits
            ]
            if missing:
                print(f"  {package}/{file.relative_to(path)}: {' '.join(missing)}")
        print(f"{package}: {ran - ran_before} of {total - total_before} branches")
    print(f"all: {ran} of {total} branches, {100 * ran / total:.1f} %")
    return ran / total


def main() -> int:
    """Run the campaign and print the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("campaigns", nargs="*", metavar="MODE=SEEDS")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--start-seed", type=int, default=0)
    parser.add_argument("--generated", action="store_true", help="run only the generated part of each seed")
    parser.add_argument("--keep", type=Path, help="a folder in which several runs add up their measurements")
    parser.add_argument("--packages", help="measure these in place of the request path, such as node,store")
    arguments = parser.parse_args()
    packages = tuple(arguments.packages.split(",")) if arguments.packages else PACKAGES
    tasks = [
        (protocol, arguments.start_seed + number)
        for protocol, _, count in (each.partition("=") for each in arguments.campaigns)
        for number in range(int(count))
    ]
    failed = rounds = 0
    with tempfile.TemporaryDirectory() as temporary:
        folder = arguments.keep or Path(temporary)
        with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
            results = pool.map(partial(run_measured, folder, packages, arguments.generated), tasks)
            for (protocol, seed), (problem, count) in zip(tasks, results, strict=True):
                rounds += count
                if problem:
                    failed += 1
                    print(f"{protocol}, seed {seed}: {problem}", flush=True)
        share = report(folder, packages)
    print(f"{len(tasks) - failed} of {len(tasks)} seeds passed, with {rounds} generated rounds")
    return int(failed > 0 or (packages == PACKAGES and share < GOAL))


if __name__ == "__main__":
    sys.exit(main())
