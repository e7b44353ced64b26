"""Chooses the tests for one mutant, and reaches a verdict."""

import math
from collections import defaultdict
from pathlib import Path

from tools.guards import forks
from tools.guards.mutants import Mutant

CAUGHT = ("caught", "hung")
# Added to the cost of each generated run, so that the seeds of a cheap generator do not all come first.
TURN_S = 0.5


def _triggering(mutant: Mutant, record: dict) -> list[forks.Run]:
    return [run for run in record["runs"] if run.outcome == "passed" and mutant.id in run.counts]


def _nearness(mutant: Mutant, run: forks.Run) -> int:
    words = Path(mutant.file).with_suffix("").parts
    return 3 ** sum(word in run.test.partition("::")[0] for word in words)


def generated_candidates(mutant: Mutant, records: list[dict]) -> dict[str, float]:
    """The passing generated runs that trigger the mutant, with their CPU time, in the order to run them.

    Generators take turns by CPU time. Those that trigger the mutant often, or have a similar path, get more
    of it. Within a generator, the runs with the most triggers for their time come first.
    """
    ranked = []
    for record in records:
        runs, spent_s = _triggering(mutant, record), 0.0
        for run in sorted(runs, key=lambda run: ((run.cpu_s + TURN_S) / run.counts[mutant.id], run.test)):
            spent_s += run.cpu_s + TURN_S
            weight = math.sqrt(run.counts[mutant.id]) * _nearness(mutant, run)
            ranked.append((spent_s / weight, run.test, run.cpu_s))
    return {test: cpu_s for _, test, cpu_s in sorted(ranked)}


def candidates(mutant: Mutant, records: list[dict]) -> dict[str, float]:
    """The passing tests that trigger the mutant, with their CPU time, in the order to run them.

    Files take turns by CPU time, and those with a similar path get more of it. Within a file, cheap tests
    come first, and functions take turns too.
    """
    ranked = []
    for record in records:
        runs = _triggering(mutant, record)
        function_s: dict[str, float] = defaultdict(float)
        turns = []
        for run in sorted(runs, key=lambda run: run.cpu_s):
            function = run.test.partition("[")[0]
            function_s[function] += run.cpu_s
            turns.append((function_s[function], run))
        file_s = 0.0
        for _, run in sorted(turns):
            file_s += run.cpu_s
            ranked.append((file_s / _nearness(mutant, run), run))
    return {run.test: run.cpu_s for _, run in sorted(ranked)}


def _is_real(failure: forks.Run, name: str, usual_s: float | None, ran_alone: bool) -> bool:
    """Whether the test, run alone, passes without the mutant and fails with it."""
    alone = {failure.test: usual_s}
    if forks.run(alone, None)[0].outcome != "passed":
        return False
    return ran_alone or forks.run(alone, name)[0].outcome in ("failed", "hung")


def verdict(name: str, tests: dict[str, float | None], limit_s: float) -> dict:
    """Run the tests against one mutant, until one catches it or the CPU time is used up."""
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
