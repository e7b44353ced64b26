"""Generate the results in docs/reference/test-evidence.md from the JSON output of the self-tests.

    python -m tools.docs.evidence [RESULT.json ...]

Each file is the output of one command in `COMMANDS`, run on the current commit. The script merges the results
into evidence.json, where a new result replaces the earlier one for the same mode, and then writes the page.
The figures on mutants are in named_mutants.json, which `make mutants` writes, and in samples/.
Those on reach are in reach.json, which `make reach` writes.
The page is left as it is from `FIRST_KEPT_HEADING` on.
"""

import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tools.docs import named_mutants, random_mutants
from tools.guards import areas, shares
from tools.provenance import stamp

from comity.simulator.mutants import MUTANTS
from comity.simulator.sim_profiles import TRIALS, VARIANTS
from comity_selftest import PROGRAM
from comity_selftest.mutants import MUTANTS as SELF_TEST_MUTANTS

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs" / "reference" / "test-evidence.md"
KEPT = HERE / "evidence.json"
FIRST_KEPT_HEADING = "\n## Tests of each guarantee\n"

ALL_MUTANTS = (*MUTANTS, *SELF_TEST_MUTANTS)
SEPARATE = ("byzantine", "engine")
"""Replication modes that `--all` does not run."""
MODES = {**TRIALS, **{name: VARIANTS[name] for name in SEPARATE}}
DEFAULT_RUN = re.compile(
    r"--replication raft --nodes 5 --start-seed \d+ --seeds \d+ --seconds \S+ --rate \d+"
)
"""The options of a run of the default mode with all its workloads and faults."""
COMBINED = "raft --combined"
"""The row of the combined workload."""
LEVELS = {name: mode.level for name, mode in MODES.items()} | {COMBINED: MODES["raft"].level}
FIELDS = ("seeds", "passed", "simulated_ms", "faults", "operations", "restarts")

COMMANDS = """\
python -m comity_selftest --all --seeds N --json
python -m comity_selftest --seeds N --json
python -m comity_selftest --combined --seeds N --json
python -m comity_selftest --replication byzantine --nodes 4 --byzantine 1 --seeds N --json
python -m comity_selftest --replication engine --seeds N --json"""

HEAD = f"""# Test evidence

These are randomized tests, not formal proofs. `make evidence` records the results of these
[self-tests](../verifying/simulator.md#self-tests):

```sh
{COMMANDS}
```

## Seeds

Each seed simulates one cluster with its own faults and workload. A seed passes if its history satisfies the
mode's consistency level and the cluster recovers. Clusters have five nodes, except that `byzantine` clusters
have four, one of them Byzantine. `engine` runs against a simulated external backend.
`--combined` runs transactions, migrations and flushes beside a backup.

| Mode | Consistency | Seeds passed | Virtual hours | Faults injected | Operations | Commit \
| Mutants caught |
|---|---|--:|--:|--:|--:|---|--:|
"""

MUTANT_HEAD = """
[Mutants](../verifying/simulator.md#mutation-testing) are deliberate bugs. They are counted per protocol, so
`primary-backup` and `quorum` include those of their variants. `raft` includes the mutants of shared code.
"""

REACH_HEAD = f"""
## Reach of generated runs

`make reach` counts the conditions that guard data, and those that a generated run triggers: an `if` is taken,
or an operand decides its `and` or `or`. It runs fixed seeds of each workload of the simulator, and of the
generators in `tests/`, such as the lives of replicated objects and of deployments. Tests of single examples
do not count. A nightly job fails if a share falls below its percentage here. Whether a test notices that a
triggered condition is wrong is measured by [random mutants](#random-mutants).

The areas leave out {areas.LEFT_OUT}.
"""


def merge(found: dict[str, Any], result: dict[str, Any], origin: dict[str, str]) -> None:
    """Add the output of one command to `found`. Raises `ValueError` for any other output."""
    # The protocol of a single run does not tell a mode from its variants.
    options = result.get("options", "")
    if result.get("protocol") in SEPARATE or DEFAULT_RUN.fullmatch(options):
        rows = {result["protocol"]: result}
    elif DEFAULT_RUN.fullmatch(options.removesuffix(" --combined")):
        rows = {COMBINED: result}
    else:
        rows = result
    if (
        not rows
        or not rows.keys() <= LEVELS.keys()
        or any(row.get("program") != PROGRAM for row in rows.values())
    ):
        raise ValueError(f"expected the output of one of these commands:\n{COMMANDS}")
    for mode, row in rows.items():
        found["seeds"][mode] = {"level": LEVELS[mode], **{name: row[name] for name in FIELDS}, **origin}


def _mode_row(mode: str, found: dict[str, Any], record: dict[str, Any] | None) -> str:
    figures = ["not recorded", "", "", "", ""]
    if row := found["seeds"].get(mode):
        figures = [
            f"{row['passed']:,} of {row['seeds']:,}",
            f"{row['simulated_ms'] / 3_600_000:.1f}",
            f"{sum(row['faults'].values()):,}",
            f"{sum(row['operations'].values()):,}",
            row["commit"],
        ]
    mutants = named_mutants.cell(record, [mutant.name for mutant in ALL_MUTANTS if mutant.protocol == mode])
    return f"| `{mode}` | {LEVELS[mode]} | {' | '.join(figures)} | {mutants} |\n"


def _reach_section(reach: dict[str, Any] | None) -> str:
    if reach is None:
        return REACH_HEAD
    return f"{REACH_HEAD}\n{shares.as_text(reach)} Commit {reach['commit']}; {reach['processor']}.\n"


def page(found: dict[str, Any]) -> str:
    """Return the text of the page."""
    record = named_mutants.read(named_mutants.RECORD)
    text = HEAD + "".join(_mode_row(mode, found, record) for mode in sorted(LEVELS)) + MUTANT_HEAD
    text += named_mutants.summary(record, [mutant.name for mutant in ALL_MUTANTS])
    text += _reach_section(shares.published())
    text += random_mutants.section(random_mutants.published())
    current = PAGE.read_text()
    return text + current[current.index(FIRST_KEPT_HEADING) :]


def main(arguments: Sequence[str]) -> None:
    """Merge the result files, then write evidence.json and the page."""
    found = json.loads(KEPT.read_text()) if KEPT.exists() else {"seeds": {}}
    for path in map(Path, arguments):
        try:
            merge(found, json.loads(path.read_text()), stamp())
        except (OSError, ValueError) as error:
            raise SystemExit(f"{path}: {error}") from None
    KEPT.write_text(json.dumps(found, indent=1, sort_keys=True) + "\n")
    PAGE.write_text(page(found))


if __name__ == "__main__":
    main(sys.argv[1:])
