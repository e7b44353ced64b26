"""Generate the table in docs/verifying/etcd-and-postgresql.md from runs of `comity chaos --target`.

    python tools/docs/external_systems.py        # all rows, two minutes each; needs root to cut links
    python tools/docs/external_systems.py 3 4    # only these rows

Exits with 1 if a run contradicts the text of the page.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from comity.chaos.targets.anomalies import ANOMALIES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "verifying" / "etcd-and-postgresql.md"
COMMON = "--cut-links --minutes 2 --rate 100 --seed 1"


class Row(NamedTuple):
    """The configuration of one run, and the result that the page claims for it."""

    target: str
    settings: str
    faults: str = ""
    shows: str = ""
    """The anomaly that the run must show, or "" if it must be linearizable."""
    never: tuple[str, ...] = ("lost",)


APPLIED = "replication=remote_apply reads=standby"
ROWS = (
    Row("etcd", "reads=linearizable"),
    Row("etcd", "reads=serializable", "", "stale", ("lost", "phantom")),
    Row("postgresql", "replication=asynchronous", "kill,pause,cut,replication"),
    Row("postgresql", "replication=asynchronous", "", "lost", ()),
    Row("postgresql", "replication=synchronous", "pause,cut,replication,failover"),
    Row("postgresql", "replication=synchronous", "", "phantom"),
    Row("postgresql", "replication=synchronous timeout=cancel", "", "lost", ()),
    Row("postgresql", "replication=synchronous reads=standby", "replication", "stale"),
    Row("postgresql", APPLIED, "replication", "stale"),
    Row("postgresql", f"{APPLIED} confirm=all", "replication", "backward", ("lost", "stale")),
)


def run(number: int, row: Row) -> dict[str, Any]:
    """Run `comity chaos` for a row, and return its JSON result."""
    command = [sys.executable, "-m", "comity", "chaos", "--target", row.target, *COMMON.split()]
    command += [f"--setting={setting}" for setting in row.settings.split()]
    command += ["--faults", row.faults, "--history", f"results/target-{number}.jsonl", "--json"]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if not done.stdout:
        sys.exit(done.returncode)
    return dict(json.loads(done.stdout))


def line(number: int, row: Row, found: dict[str, Any]) -> str:
    """Format a result as a Markdown table row."""
    cells = [
        str(number),
        found["target"]["version"],
        " ".join(f"`{setting}`" for setting in row.settings.split()),
        f"{sum(found['faults'].values())} ({row.faults.replace(',', ', ') or 'all types'})",
        f"{found['writes']['acknowledged']:,}",
        *(f"**{count:,}**" if (count := found["anomalies"][name]) else "0" for name in ANOMALIES),
        {"valid": "yes", "violation": "**no**"}.get(found["linearizable"]["status"], "undecided"),
        f"{found['longest_unavailability_s']:.1f} s",
    ]
    return f"| {' | '.join(cells)} |"


def contradictions(row: Row, found: dict[str, Any]) -> list[str]:
    """Return the ways in which a result contradicts the page."""
    if not row.shows:
        return [] if found["status"] == "valid" else [found["status"], *found["problems"]]
    wrong = [f"there are {ANOMALIES[name]}" for name in row.never if found["anomalies"][name]]
    wrong += [] if found["anomalies"][row.shows] else [f"there are no {ANOMALIES[row.shows]}"]
    wrong += found["writes"]["unaccounted"] if "lost" in row.never else []
    return wrong + [text for text in found["problems"] if not text.startswith(("ledger:", "register:"))]


def main() -> int:
    """Run the selected rows, and update the page after each one."""
    contradicted = False
    for number in [int(word) for word in sys.argv[1:]] or range(1, len(ROWS) + 1):
        row = ROWS[number - 1]
        found = run(number, row)
        text_row, wrong = line(number, row, found), contradictions(row, found)
        PAGE.write_text(re.sub(rf"(?m)^\| {number} \|.*", text_row, PAGE.read_text()))
        print(text_row, *wrong, sep="\n  contradicts the page: ")
        contradicted |= bool(wrong)
        if found["kept"] and not wrong:
            shutil.rmtree(found["kept"])
    return int(contradicted)


if __name__ == "__main__":
    sys.exit(main())
