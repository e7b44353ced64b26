"""The evidence page's section on the samples of `make guards`, from the labelled files in samples/."""

import json
from collections import Counter
from pathlib import Path

SAMPLES = Path(__file__).parent / "samples"
MISSED = ("survived", "never triggered", "out of time")
LABELS = ("harmful", "harmless", "unclear")

METHOD = """
## Random mutants

The simulator's mutants are chosen, so they show only the bugs that someone has thought of.
`make guards` instead draws a seeded sample of the conditions in Raft,
the log and its recovery, deduplication, transactions, migration, backup and restore, the backends and the
ledger of replicated objects. It disables one at a time: an `if` is never taken, or an operand of `and` or
`or` is ignored.

A first pass records which related tests trigger each condition, by giving it the value that its mutant
lacks. Those tests, and the generated runs that trigger it, then run against the mutant, cheapest first.
It is caught if a test fails or hangs, and
passes without it. Both steps have a limit on CPU time, and tests of real processes are left out, so the
full suite may catch a mutant that is missed here.
"""

NOTE = """
Results are as first measured. Missed mutants are model-labelled, with reasons in `tools/docs/samples/`.
Caught mutants have no label, so the share counts all of them as harmful.
"""


def published() -> list[dict]:
    samples = [json.loads(path.read_text()) for path in SAMPLES.glob("*.json")]
    return sorted(samples, key=lambda sample: sample["seed"])


def _column(sample: dict) -> dict[str, object]:
    statuses = Counter(each["status"] for each in sample["mutants"])
    missed = [each for each in sample["mutants"] if each["status"] in MISSED]
    labels = Counter(each.get("label") for each in missed)
    if unknown := labels.keys() - {*LABELS, None}:
        raise ValueError(f"unknown labels {sorted(unknown)}; use one of {LABELS}")
    caught = statuses["caught"] + statuses["hung"]
    since = sum(each.get("label") == "harmful" and bool(each.get("now_caught_by")) for each in missed)
    judged = {
        "Missed: harmful, harmless, unclear": ", ".join(str(labels[label]) for label in LABELS),
        "Share of harmful mutants caught": f"{caught} of {caught + labels['harmful']}",
        "Harmful misses that a test now catches": f"{since} of {labels['harmful']}",
    }
    return {
        "Commit": sample["commit"],
        "Conditions drawn": f"{len(sample['mutants'])} of {sample['conditions']:,}",
        "Related tests in the first pass": f"{sample['measured_tests']:,} of {sample['related_tests']:,}",
        "Generated runs of `make reach`": f"{sample.get('generated_runs', 0):,}",
        "CPU time for each mutant": f"{sample['seconds']:g} s",
        "Caught by a failure": statuses["caught"],
        "Caught by a hang": statuses["hung"],
        **{f"Missed: {status}": statuses[status] for status in MISSED},
        **(dict.fromkeys(judged, "not labelled") if labels[None] else judged),
    }


def section(samples: list[dict]) -> str:
    """Return the section, with the last of `samples`. Earlier ones had other tests and limits."""
    if not samples:
        return METHOD
    rows = [["Sample", f"Seed {samples[-1]['seed']}"], ["---", "--:"]]
    rows += [[name, str(value)] for name, value in _column(samples[-1]).items()]
    return METHOD + "\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows) + NOTE
