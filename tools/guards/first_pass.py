"""Records which drawn mutants each related test triggers, in one cache file for each test file."""

import hashlib
import json
from collections import Counter, defaultdict
from pathlib import Path

from tools.guards import forks
from tools.guards.areas import OTHER_MODES, ROOT

# One seed costs as much as a whole file of unit tests.
SIMULATION_FACTOR = 3


def _first_cases_first(tests: list[str]) -> list[str]:
    cases: Counter[str] = Counter()
    ranks = {}
    for test in tests:
        function = test.partition("[")[0]
        cases[function] += 1
        ranks[test] = (cases[function], forks.ITEMS[test].get_closest_marker("slow") is not None)
    return sorted(tests, key=ranks.__getitem__)


def _measure_file(file: str, tests: list[str], ids: str, folder: Path, limit_s: float) -> dict:
    path = (folder / file).with_suffix(".json")
    digest = hashlib.sha256((ROOT / file).read_bytes()).hexdigest()
    record = json.loads(path.read_text()) if path.exists() else {"digest": None, "tests": tests, "added": []}
    if record["digest"] != digest or record.get("mutants") != ids:
        record |= {"digest": digest, "mutants": ids, "runs": []}
    # Tests that were added to a measured file go first, or the limit would always cut them off.
    added = set(tests) - set(record["tests"]) | set(record["added"])
    order = sorted(_first_cases_first(tests), key=lambda test: test not in added)
    runs = [forks.Run(*each) for each in record["runs"] if each[0] in tests]
    if file.startswith("tests/simulation/"):
        limit_s *= SIMULATION_FACTOR
    while len(runs) < len(tests) and (left_s := limit_s - sum(each.cpu_s for each in runs)) > 0:
        done = {each.test for each in runs}
        runs += forks.run({test: None for test in order if test not in done}, None, left_s)
    record |= {"tests": tests, "added": sorted(added), "runs": runs}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text(json.dumps(record))
    path.with_suffix(".new").replace(path)
    passed = sum(each.outcome == "passed" for each in runs)
    cpu_s = sum(each.cpu_s for each in runs)
    print(f"{cpu_s:6.1f} s {file}: ran {len(runs)} of {len(tests)}, {passed} passed", flush=True)
    for each in runs:
        if each.outcome in ("failed", "hung"):
            print(f"    {each.outcome} without a mutant: {each.test}", flush=True)
    return record


def measure(related: list[str], ids: list[str], folder: Path, limit_s: float, jobs: int) -> list[dict]:
    """Continue each file's record until it is complete or has taken `limit_s` of CPU time."""
    files = defaultdict(list)
    for test in related:
        if not OTHER_MODES.search(test) and not forks.ITEMS[test].get_closest_marker("soak"):
            files[test.partition("::")[0]].append(test)
    known = " ".join(ids)
    tasks = [(file, tests, known, folder, limit_s) for file, tests in files.items()]
    return sorted(forks.in_parallel(_measure_file, tasks, jobs), key=lambda record: record["tests"])
