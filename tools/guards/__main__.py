"""Disable conditions that guard data, one at a time, and see whether a test fails."""

import argparse
import json
import math
import sys
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from tools.guards import areas, forks, reach, trial
from tools.guards.conditions import Condition, all_conditions, draw, install
from tools.provenance import stamp


def _show(condition: Condition, result: dict) -> None:
    change = f"{condition.file}:{condition.line} `{condition.text}` -> {condition.forced}"
    detail = result.get("by") or f"ran {result['ran']} of {result['tests']} tests"
    print(f"{condition.id} {result['status']}: {change} ({detail})", flush=True)


def sample(options: argparse.Namespace, conditions: dict[str, Condition]) -> int:
    """Draw a sample and test it. An interrupted run continues where it stopped."""
    path = options.folder / f"sample-{options.seed}.json"
    modules = areas.guarding_modules()
    if path.exists():
        found = json.loads(path.read_text())
    else:
        drawn = [conditions[name] for name in draw(list(conditions), options.seed, options.count)]
        found = {name: getattr(options, name) for name in ("seed", "seconds", "file_seconds")} | stamp()
        found["conditions"] = len(conditions)
        found["mutants"] = [asdict(each) | {"area": modules[areas.SOURCE / each.file]} for each in drawn]
    waiting = {each["id"]: each for each in found["mutants"] if "status" not in each}
    if len(found["mutants"]) != options.count or waiting.keys() - conditions.keys():
        sys.exit(f"{path} is a sample of another size or of other code; remove it or choose another seed")

    def work() -> int:
        records = reach.measure(
            list(conditions), options.folder / "reach", found["file_seconds"], options.jobs
        )
        found["related_tests"] = sum(len(each["tests"]) for each in records)
        found["measured_tests"] = sum(len(each["runs"]) for each in records)
        tasks = (
            (name, trial.candidates(conditions[name], records, conditions), found["seconds"])
            for name in waiting
        )
        for result in forks.in_parallel(trial.verdict, tasks, options.jobs):
            _show(conditions[result["id"]], result)
            if error := result.pop("error", None):
                print("    " + error.strip().rpartition("\n")[2], flush=True)
            waiting[result["id"]].update(result)
            path.with_suffix(".new").write_text(json.dumps(found, indent=1) + "\n")
            path.with_suffix(".new").replace(path)
        print(f"{path}: {dict(Counter(each['status'] for each in found['mutants']))}")
        return 0

    install(list(conditions.values()))
    return forks.with_collected(["-m", areas.MARKERS, *areas.related_tests()], work)


def rerun(options: argparse.Namespace, conditions: dict[str, Condition]) -> int:
    """Run the given tests against the given mutants. Exits with 1 unless all are caught."""
    names = options.ids.split(",")
    if unknown := [name for name in names if name not in conditions]:
        sys.exit(f"no condition has the ID {', '.join(unknown)}; `list` shows the current IDs")

    def work() -> int:
        missed = False
        for name in names:
            result = trial.verdict(name, dict.fromkeys(forks.ITEMS), math.inf)
            _show(conditions[name], result)
            print(result.get("error", ""))
            missed |= result["status"] not in trial.CAUGHT
        return int(missed)

    install([conditions[name] for name in names])
    return forks.with_collected(["-m", "not soak and not mutants", options.test, *options.more], work)


def show_all(options: argparse.Namespace, conditions: dict[str, Condition]) -> int:
    """Print every condition with its ID."""
    for each in conditions.values():
        print(f"{each.id} {each.file}:{each.line} `{each.text}` -> {each.forced}")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.guards", description=__doc__)
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("sample", help=sample.__doc__)
    command.set_defaults(run=sample)
    command.add_argument("--seed", type=int, required=True)
    command.add_argument("--count", type=int, default=100)
    command.add_argument("--seconds", type=float, default=20, help="CPU time for each mutant")
    command.add_argument("--file-seconds", type=float, default=6, help="CPU time to record each test file")
    command.add_argument("--jobs", type=int, default=2)
    command.add_argument("--folder", type=Path, default=areas.ROOT / "results/guards")
    command = commands.add_parser("rerun", help=rerun.__doc__)
    command.set_defaults(run=rerun)
    command.add_argument("ids", help="separated by commas")
    command.add_argument("test", help="a test file, or one test of it")
    command.add_argument("more", nargs=argparse.REMAINDER, help="more tests, and options for pytest")
    commands.add_parser("list", help=show_all.__doc__).set_defaults(run=show_all)
    options = parser.parse_args()
    return options.run(options, all_conditions())


if __name__ == "__main__":
    sys.exit(main())
