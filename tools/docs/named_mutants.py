"""The record of the last complete `make mutants`, and what the evidence page says about it.

The record has that run's `commit`, `processor` and `results`, and the `reruns` of single mutants since.
A result has a `commit`, and either the catching `seed` or a `failure`.
"""

import json
from collections.abc import Iterable
from pathlib import Path

RECORD = Path(__file__).parent / "named_mutants.json"


def read(path: Path) -> dict | None:
    return json.loads(path.read_text()) if path.exists() else None


def write(path: Path, record: dict) -> None:
    """Write one line for each mutant, so that changes to different mutants merge."""
    parts = [f' "{name}": {json.dumps(record[name])}' for name in ("commit", "processor")]
    for name in ("results", "reruns"):
        lines = [f"\n  {json.dumps(each)}: {json.dumps(row)}" for each, row in sorted(record[name].items())]
        parts.append(f' "{name}": {{{",".join(lines)}\n }}')
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text("{\n" + ",\n".join(parts) + "\n}\n")
    path.with_suffix(".new").replace(path)


def cell(record: dict | None, names: list[str]) -> str:
    """How many of these mutants the complete run caught."""
    if not names:
        return ""
    if record is None:
        return "not recorded"
    results = [record["results"][name] for name in names if name in record["results"]]
    return f"{sum('seed' in each for each in results)} of {len(results)}"


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(names))


def _count(results: dict[str, dict]) -> str:
    return f"caught {sum('seed' in each for each in results.values())} of {len(results)}"


def summary(record: dict | None, names: list[str]) -> str:
    """Describe the complete run, the later ones, and the mutants among `names` that none has run."""
    if record is None:
        return "No complete run of `make mutants` is recorded.\n"
    origin = f"commit {record['commit']}; {record['processor']}"
    lines = [f"The last complete `make mutants` ({origin}) {_count(record['results'])}."]
    if record["reruns"]:
        commits = ", ".join(sorted({each["commit"] for each in record["reruns"].values()}))
        lines.append(f"Later runs of single mutants ({commits}) {_count(record['reruns'])}.")
    latest = record["results"] | record["reruns"]
    if missed := [name for name, each in latest.items() if "seed" not in each]:
        lines.append(f"Missed in their last run: {_listed(missed)}.")
    elif record["reruns"]:
        lines.append("Each mutant was caught in its last run.")
    if unrun := set(names) - record["results"].keys() - record["reruns"].keys():
        lines.append(f"Added since, and in no recorded run: {len(unrun)}.")
    return "".join(f"{line}\n" for line in lines)
