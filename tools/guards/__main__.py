"""Plant random bugs in the code that guards data, one at a time, and see whether a test fails."""

import argparse
import json
import math
import os
import re
import sys
from collections import Counter
from pathlib import Path

from tools.guards import areas, first_pass, forks, generated, mutants, samples, shares, trial
from tools.guards.mutants import Mutant
from tools.guards.switches import install
from tools.provenance import git, stamp


def _show(mutant: Mutant, result: dict, stage: str) -> None:
    detail = result.get("by") or f"ran {result['ran']} of {result['tests']} tests"
    print(f"{stage}, {result['status']}: {mutant} ({detail})", flush=True)


def _drawn(found: dict) -> dict[str, Mutant]:
    """The mutants of a sample that the source still has."""
    current = mutants.listed(files=[each["file"] for each in found["mutants"]])
    for each in found["mutants"]:
        if each["id"] not in current:
            print(f"{each['id']} cannot run: {each['function']} has changed since commit {found['commit']}")
    return {each["id"]: current[each["id"]] for each in found["mutants"] if each["id"] in current}


def _wanted(options: argparse.Namespace) -> dict[str, list[str]]:
    table = generated.table(forks.ITEMS)
    wanted = {name: runs[: options.first] for name, runs in table.items() if re.search(options.only, name)}
    if not wanted:
        print(f"--only matches none of {', '.join(table)}")
    return wanted


def draw(options: argparse.Namespace) -> int:
    """Draw a sample, and write the files with which to label it."""
    samples.create(options.folder, options.seed, options.count, list(mutants.listed().values()), stamp())
    return 0


def reach(options: argparse.Namespace) -> int:
    """Print the share of the conditions that generated runs trigger. A full run records it, or checks it."""
    is_subset, before = options.only or options.first, shares.published()
    if options.check and (is_subset or not before):
        sys.exit(f"--check compares all runs with {shares.PUBLISHED}, which `make reach` writes")
    origin = None if is_subset or options.check else stamp()
    commit = git("rev-parse", "--short=8", "HEAD").strip()
    drawn = {} if options.seed is None else _drawn(samples.labelled(options.folder, options.seed))
    conditions = mutants.listed(["condition"])

    def work() -> int:
        if not (wanted := _wanted(options)):
            return 2
        folder = options.folder / "generated"
        runs, commits = generated.measure(wanted, list(drawn), folder, options.jobs, commit, options.keep)
        found = shares.summary(conditions, runs)
        problems = [f"{run.outcome}: {run.test}\n{run.error}" for run in runs if run.outcome != "passed"]
        if options.check:
            problems += shares.falls(before, found)
        print(shares.as_text(found), *problems, sep="\n")
        if origin:
            samples.save(shares.PUBLISHED, origin | {"commit": " and ".join(commits)} | found)
        return int(bool(problems))

    install(drawn.values(), conditions.values())
    return forks.with_collected(["-m", areas.MARKERS, *generated.files()], work)


def unreached(options: argparse.Namespace) -> int:
    """Print the conditions of an area that no saved run of `reach` has triggered, and then all shares."""
    runs = [
        run for record in generated.saved(options.folder / "generated").values() for run in record["runs"]
    ]
    if not runs:
        sys.exit(f"{options.folder} has no generated runs; run `make reach` first")
    conditions, triggered = mutants.listed(["condition"]), shares.triggered_by(runs)
    for each in shares.by_area(conditions)[options.area]:
        if each.id not in triggered:
            print(each)
    print(shares.as_text(shares.summary(conditions, runs)))
    return 0


def _reached(options: argparse.Namespace, drawn: dict[str, Mutant]) -> list[dict] | None:
    """The saved record of each generator, or None unless all runs have counted the mutants' triggers."""
    saved, records = generated.saved(options.folder / "generated"), []
    for name, tests in _wanted(options).items():
        known = saved[name]["runs"] if name in saved and generated.knows(saved[name], drawn) else []
        records.append({"runs": [run for run in known if run.test in tests]})
        if len(records[-1]["runs"]) < len(tests):
            print(f"{name} lacks runs; run `python -m tools.guards reach --keep --seed {options.seed}` first")
            return None
    return records or None


def sample(options: argparse.Namespace) -> int:
    """Try a labelled sample, first with generated runs alone. An interrupted run continues where it was."""
    path, found = (
        samples.sample_path(options.folder, options.seed),
        samples.labelled(options.folder, options.seed),
    )
    drawn, commit = _drawn(found), stamp()["commit"]
    rows = {each["id"]: each for each in found["mutants"] if each["id"] in drawn}

    def judge(stage: str, tests: dict[str, dict]) -> None:
        limits = {name: found["seconds"][stage] * samples.TIME_SHARES[rows[name]["label"]] for name in tests}
        print(f"{stage}: {len(tests)} mutants, with {sum(limits.values()) / 60:.0f} minutes of CPU time")
        tasks = [(name, tests[name], limits[name]) for name in sorted(tests, key=limits.get, reverse=True)]
        for result in forks.in_parallel(trial.verdict, tasks, options.jobs):
            name = result.pop("id")
            if result["status"] == "never triggered" and rows[name].get("generated", {}).get("triggering"):
                result["status"] = "survived"
            _show(drawn[name], result, stage)
            if error := result.pop("error", None):
                print("    " + error.strip().rpartition("\n")[2], flush=True)
            rows[name][stage] = result | {"commit": commit}
            if result["status"] in trial.CAUGHT:
                rows[name].setdefault("related", rows[name][stage])
            samples.save(path, found)

    def work() -> int:
        if (reached := _reached(options, drawn)) is None:
            return 2
        found.setdefault("seconds", {"generated": options.generated_seconds, "related": options.seconds})
        found["generated_runs"] = sum(run.outcome == "passed" for each in reached for run in each["runs"])
        order = {name: trial.generated_candidates(each, reached) for name, each in drawn.items()}
        judge("generated", {name: order[name] for name in rows if "generated" not in rows[name]})
        if waiting := [name for name in rows if "related" not in rows[name]]:
            recorded = {test for tests in generated.table(forks.ITEMS).values() for test in tests}
            related = [
                test for test in forks.ITEMS if test not in recorded and re.search(options.tests, test)
            ]
            ids, folder = [each["id"] for each in found["mutants"]], options.folder / "first-pass"
            records = first_pass.measure(related, ids, folder, options.file_seconds, options.jobs)
            found["related_tests"] = sum(len(each["tests"]) for each in records)
            found["measured_tests"] = sum(len(each["runs"]) for each in records)
            tests = {name: trial.candidates(drawn[name], records + reached) for name in waiting}
            for name in waiting:
                for test in list(order[name])[: rows[name]["generated"]["ran"]]:
                    del tests[name][test]
            judge("related", tests)
        for stage in ("generated", "related"):
            print(f"{path}, {stage}: {dict(Counter(each[stage]['status'] for each in rows.values()))}")
        return 0

    install(drawn.values())
    files = {*generated.files(), *(each for each in areas.related_tests() if re.search(options.tests, each))}
    return forks.with_collected(["-m", areas.MARKERS, *sorted(files)], work)


def rerun(options: argparse.Namespace) -> int:
    """Run the given tests against the given mutants. Exits with 1 unless all are caught."""
    names, found = options.ids.split(","), options.record and json.loads(options.record.read_text())
    known = _drawn(found) if found else mutants.listed()
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"no mutant has the ID {', '.join(unknown)}; `list` shows the current IDs")

    def work() -> int:
        missed = False
        for name in names:
            result = trial.verdict(name, dict.fromkeys(forks.ITEMS), math.inf)
            _show(known[name], result, "rerun")
            print(result.get("error", ""))
            missed |= result["status"] not in trial.CAUGHT
            if found and result["status"] in trial.CAUGHT:
                next(each for each in found["mutants"] if each["id"] == name)["now_caught_by"] = result["by"]
                samples.save(options.record, found)
        return int(missed)

    install([known[name] for name in names])
    return forks.with_collected(["-m", "not soak and not mutants", options.test, *options.more], work)


def show_all(options: argparse.Namespace) -> int:
    """Print every mutant with its ID."""
    for each in mutants.listed().values():
        print(each.kind, each)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.guards", description=__doc__)
    commands = parser.add_subparsers(required=True)
    shared = argparse.ArgumentParser(add_help=False)
    shared.add_argument("--folder", type=Path, default=areas.ROOT / "results/guards")
    runs = argparse.ArgumentParser(add_help=False, parents=[shared])
    runs.add_argument("--only", default="", metavar="REGEX", help="use the generators with such a name")
    runs.add_argument("--first", type=int, metavar="N", help="use the first N seeds of each")
    runs.add_argument("--jobs", type=int, default=2)
    command = commands.add_parser("draw", help=draw.__doc__, parents=[shared])
    command.set_defaults(run=draw)
    command.add_argument("--seed", type=int, required=True)
    command.add_argument("--count", type=int, default=60)
    command = commands.add_parser("reach", help=reach.__doc__, parents=[runs])
    command.set_defaults(run=reach)
    command.add_argument("--check", action="store_true", help="fail if a share is below the published one")
    command.add_argument("--seed", type=int, help="also count the triggers of this labelled sample")
    command.add_argument("--keep", action="store_true", help="keep the runs that passed on earlier code")
    command = commands.add_parser("unreached", help=unreached.__doc__, parents=[shared])
    command.set_defaults(run=unreached)
    command.add_argument("area", choices=[*areas.MODULES, shares.ALL])
    command = commands.add_parser("sample", help=sample.__doc__, parents=[runs])
    command.set_defaults(run=sample)
    command.add_argument("--seed", type=int, required=True)
    command.add_argument("--generated-seconds", type=float, default=60, help="CPU time for a mutant of data")
    command.add_argument("--seconds", type=float, default=40, help="its further time for related tests")
    command.add_argument("--file-seconds", type=float, default=6, help="CPU time to record each test file")
    command.add_argument("--tests", default="", metavar="REGEX", help="use the test files with such a path")
    command = commands.add_parser("rerun", help=rerun.__doc__)
    command.set_defaults(run=rerun)
    command.add_argument("--record", type=Path, metavar="SAMPLE", help="note the catches in this file")
    command.add_argument("ids", help="separated by commas")
    command.add_argument("test", help="a test file, or one test of it")
    command.add_argument("more", nargs=argparse.REMAINDER, help="more tests, and options for pytest")
    commands.add_parser("list", help=show_all.__doc__).set_defaults(run=show_all)
    options = parser.parse_args()
    return options.run(options)


if __name__ == "__main__":
    # The order of a set decides which conditions a search through it evaluates.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
