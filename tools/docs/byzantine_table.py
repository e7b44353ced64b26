"""Generate the table of Byzantine faults against each replication mode, from simulations."""

import re
from pathlib import Path

from comity.simulator.byzantine.faulty_node import MISBEHAVIORS
from comity.simulator.campaign import Plan, cores, run_seed
from comity.workers import spread

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "byzantine.md"
SEEDS = 10
ROWS = [(kind, 1) for kind in ("raft", "paxos", "primary-backup", "chain", "quorum", "gossip", "byzantine")]
ROWS.append(("byzantine", 2))
WORDS = {"liveness": "stalled", "invariant": "error", "exception": "error"}

Cell = tuple[str, int, str]


def cell(key: Cell) -> tuple[Cell, str]:
    """Simulate one Byzantine behaviour against one mode, and return the table cell with its text."""
    kind, liars, lie = key
    plan = Plan(protocol=kind, nodes=4, duration_ms=4000, per_second=30, liars=liars, lies=(lie,))
    found = [run_seed(plan, seed)[0].violation for seed in range(SEEDS)]
    words = [WORDS.get(each.kind, "**wrong**") for each in found if each is not None]
    return key, ", ".join(f"{word} {words.count(word)}" for word in sorted(set(words))) or "passed"


def main() -> None:
    """Replace the page's table of results."""
    cells = dict(
        spread(cell, [(*row, lie) for row in ROWS for lie in MISBEHAVIORS], jobs=cores(), backend="loky")
    )
    rows = [["Mode", "Byzantine nodes", *MISBEHAVIORS], ["---"] * (2 + len(MISBEHAVIORS))]
    rows += [
        [f"`{kind}`", str(liars), *[cells[kind, liars, lie] for lie in MISBEHAVIORS]] for kind, liars in ROWS
    ]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    PAGE.write_text(re.sub(r"(?m)^\| Mode \|.*\n(\|.*\n)+", table, PAGE.read_text(), count=1))


if __name__ == "__main__":
    main()
