"""The share of each area's conditions that generated runs trigger, and its published record."""

import json

from tools.guards.areas import MODULES, ROOT, SOURCE, guarding_modules
from tools.guards.mutants import Mutant

PUBLISHED = ROOT / "tools/docs/reach.json"
ALL = "All"


def by_area(conditions: dict[str, Mutant]) -> dict[str, list[Mutant]]:
    modules, found = guarding_modules(), {area: [] for area in MODULES}
    for each in conditions.values():
        found[modules[SOURCE / each.file]].append(each)
    return found | {ALL: list(conditions.values())}


def triggered_by(runs: list) -> set[str]:
    return {name for run in runs if run.outcome == "passed" for name in run.triggered}


def summary(conditions: dict[str, Mutant], runs: list) -> dict:
    triggered = triggered_by(runs)
    rows = {
        area: {"conditions": len(members), "triggered": sum(each.id in triggered for each in members)}
        for area, members in by_area(conditions).items()
    }
    cpu_s, failed = sum(run.cpu_s for run in runs), [run.test for run in runs if run.outcome != "passed"]
    return {"runs": len(runs), "cpu_s": round(cpu_s), "failed": failed, "areas": rows}


def _percent(row: dict[str, int]) -> int:
    return 100 * row["triggered"] // row["conditions"]


def as_text(found: dict) -> str:
    """A Markdown table that is aligned for a terminal too."""
    rows = [("Area", "Conditions", "Triggered", "Share"), ("---", "--:", "--:", "--:")]
    rows += [
        (area, f"{row['conditions']:,}", f"{row['triggered']:,}", f"{_percent(row)} %")
        for area, row in found["areas"].items()
    ]
    lines = "".join("| {:18} | {:>10} | {:>9} | {:>5} |\n".format(*row) for row in rows)
    text = f"{lines}\n{found['runs']:,} runs took {found['cpu_s'] / 60:.1f} minutes of CPU time."
    failed = ", ".join(f"`{test}`" for test in found.get("failed", ()))
    return f"{text} These did not pass, and do not count: {failed}." if failed else text


def published() -> dict | None:
    return json.loads(PUBLISHED.read_text()) if PUBLISHED.exists() else None


def falls(before: dict, after: dict) -> list[str]:
    """Describe each share that is now below its published whole percentage."""
    now = {area: _percent(row) for area, row in after["areas"].items()}
    return [
        f"{area} fell from {_percent(row)} % to {now.get(area, 0)} %"
        for area, row in before["areas"].items()
        if now.get(area, 0) < _percent(row)
    ]
