"""Chooses the tests for one disabled condition, and reaches a verdict."""

from collections import defaultdict
from pathlib import Path

from tools.guards import forks
from tools.guards.areas import SOURCE, guarding_modules
from tools.guards.conditions import Condition

CAUGHT = ("caught", "hung")


def _stand_ins(condition: Condition, known: str, conditions: dict[str, Condition]) -> set[str]:
    """A record that is older than the condition is searched for its nearest neighbours instead."""
    if condition.id in known:
        return {condition.id}
    old = [conditions[name] for name in known.split() if name in conditions]
    areas = {str(path.relative_to(SOURCE)): area for path, area in guarding_modules().items()}
    in_file = {each.id for each in old if each.file == condition.file}
    return in_file or {each.id for each in old if areas[each.file] == areas[condition.file]}


def candidates(condition: Condition, records: list[dict], conditions: dict[str, Condition]) -> dict:
    """The passing tests that trigger the condition, with their CPU time, in the order to run them.

    Files take turns by CPU time, and those with a similar path get more of it. Within a file, cheap tests
    come first, and functions take turns too.
    """
    words = Path(condition.file).with_suffix("").parts
    wanted = {known: _stand_ins(condition, known, conditions) for known in {r["conditions"] for r in records}}
    ranked = []
    for record in records:
        names = wanted[record["conditions"]]
        runs = [
            run for run in record["runs"] if run.outcome == "passed" and names.intersection(run.triggered)
        ]
        function_s: dict[str, float] = defaultdict(float)
        turns = []
        for run in sorted(runs, key=lambda run: run.cpu_s):
            function = run.test.partition("[")[0]
            function_s[function] += run.cpu_s
            turns.append((function_s[function], run))
        file_s = 0.0
        for _, run in sorted(turns):
            file_s += run.cpu_s
            nearness = sum(word in run.test.partition("::")[0] for word in words)
            ranked.append((file_s / 3**nearness, run))
    return {run.test: run.cpu_s for _, run in sorted(ranked)}


def _is_real(failure: forks.Run, name: str, usual_s: float | None, ran_alone: bool) -> bool:
    """Whether the test, run alone, passes with the condition and fails without it."""
    alone = {failure.test: usual_s}
    if forks.run(alone, None)[0].outcome != "passed":
        return False
    return ran_alone or forks.run(alone, name)[0].outcome in ("failed", "hung")


def verdict(name: str, tests: dict[str, float | None], limit_s: float) -> dict:
    """Run the tests with one condition disabled, until one catches that or the CPU time is used up."""
    left = dict(tests)
    result = {"id": name, "tests": len(tests), "ran": 0, "triggering": 0, "cpu_s": 0.0}
    while left and result["cpu_s"] < limit_s:
        runs = forks.run(left, name, limit_s - result["cpu_s"])
        for run in runs:
            del left[run.test]
            result["ran"] += 1
            result["triggering"] += bool(run.triggered)
            result["cpu_s"] = round(result["cpu_s"] + run.cpu_s, 3)
        last = runs[-1]
        if last.outcome in ("failed", "hung"):
            if _is_real(last, name, tests[last.test], len(runs) == 1):
                status = "caught" if last.outcome == "failed" else "hung"
                return result | {"status": status, "by": last.test, "error": last.error}
            print(f"{name}: ignoring {last.test}, whose failure has another cause", flush=True)
    if left:
        return result | {"status": "out of time"}
    return result | {"status": "survived" if result["triggering"] else "never triggered"}
