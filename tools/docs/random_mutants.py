"""The evidence page's section on the latest sample of `make guards` in samples/."""

import json
from collections import Counter
from pathlib import Path

from tools.guards.samples import TIME_SHARES

SAMPLES = Path(__file__).parent / "samples"
CAUGHT = ("caught", "hung")
LABELS = {"data": "Harms data", "service": "Harms only service", "harmless": "Harmless"}
STAGES = {"generated": "Generated runs alone", "related": "Related tests"}

METHOD = """
## Random mutants

The simulator's mutants are chosen, so they show only the bugs that someone has thought of. `make guards`
instead tries a seeded sample from the areas above. Half are disabled conditions. A quarter are wrong
operands: a comparison's boundary, a missing `+ 1`, `min` for `max`, or another variable. A quarter are
dropped statements. Each is model-labelled before it runs, with reasons in `tools/docs/samples/`.

A mutant meets the generated runs that trigger it, and then the other related tests that do. It is caught if
one fails or hangs, and passes without it. CPU time is limited, and tests of real processes are left out, so
the full suite may catch more. The table counts only tests that were written without knowing the sample.
"""


def published() -> list[dict]:
    """The samples, from the first to the latest."""
    samples = [json.loads(path.read_text()) for path in SAMPLES.glob("*.json")]
    return sorted(samples, key=lambda sample: (sample.get("drawn_at", ""), sample["seed"]))


def _table(rows: list[list[str]]) -> str:
    return "\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _status(mutant: dict, stage: str) -> str:
    return mutant.get(stage, {}).get("status", "not run")


def _share(mutants: list[dict], stage: str) -> str:
    caught = sum(_status(each, stage) in CAUGHT for each in mutants)
    return f"{caught} of {len(mutants)} ({100 * caught // len(mutants)} %)" if mutants else "none drawn"


def _misses(mutants: list[dict], stage: str) -> str:
    statuses = Counter(_status(each, stage) for each in mutants)
    return ", ".join(f"{count} {name}" for name, count in sorted(statuses.items()) if name not in CAUGHT)


def _shares(sample: dict) -> str:
    by_label = {label: [each for each in sample["mutants"] if each["label"] == label] for label in LABELS}
    rows = [["Caught", *STAGES.values()], ["---", "--:", "--:"]]
    rows += [[LABELS[name], *(_share(each, stage) for stage in STAGES)] for name, each in by_label.items()]
    rows.append(["Misses for data", *(_misses(by_label["data"], stage) or "none" for stage in STAGES)])
    return _table(rows)


def _origin(sample: dict) -> str:
    commits = sorted(
        {each[stage]["commit"] for each in sample["mutants"] for stage in STAGES if stage in each}
    )
    seconds, population = sample["seconds"], sum(sample["population"].values())
    return (
        f"\nSeed {sample['seed']} drew {len(sample['mutants'])} of {population:,} mutants."
        f" Commit {' and '.join(commits)}; {sample['processor']}.\n"
        f"Their triggers were counted in {sample['generated_runs']:,} generated runs, and in"
        f" {sample.get('measured_tests', 0):,} of {sample.get('related_tests', 0):,} other related tests.\n"
        f"A mutant that harms data got {seconds['generated']:g} s of CPU time for the former, and"
        f" {seconds['related']:g} s more for both.\nOne that harms service got {TIME_SHARES['service']:g}"
        f" of that, and a harmless one {TIME_SHARES['harmless']:g}.\n"
    )


def _uncaught(sample: dict) -> str:
    """A sentence on the harmful mutants that no test is known to catch, including later tests."""
    harmful = [each for each in sample["mutants"] if each["label"] != "harmless"]
    uncaught = Counter(
        each["label"]
        for each in harmful
        if "now_caught_by" not in each and not any(_status(each, stage) in CAUGHT for stage in STAGES)
    )
    return (
        f"\nWith the tests that were written for its misses, the suite catches"
        f" {len(harmful) - uncaught.total()} of the sample's {len(harmful)} harmful mutants."
        f" It misses {uncaught['data']} for data.\n"
    )


def section(samples: list[dict]) -> str:
    """Return the section, with the last of `samples`. Earlier ones had other tests and limits."""
    if not samples:
        return METHOD
    sample = samples[-1]
    return METHOD + _shares(sample) + _origin(sample) + _uncaught(sample)
