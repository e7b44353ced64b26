"""Write the results of Valkey's tests as a Markdown page, and read them back."""

from __future__ import annotations

import re

from tests.compatibility.reasons import SKIPPED, reason_of
from tests.compatibility.valkey_units import TAGS, Unit

EARLY = "*unit ended early*"
FAILING, SKIPPING = "## Failing tests", "## Skipped tests"
COUNTS = re.compile(r"^\| (\S+) \| (\d+) \| \d+ \| (\d+) \| \d+ \|$", re.MULTILINE)
ROWS = re.compile(r"^\| (\S+) \| (.+) \| (.*) \|$", re.MULTILINE)
COLUMNS = "| Unit | Test | Reason |\n|---|---|---|\n"

HEAD = """# Valkey test suite results

This page lists the results of Valkey's command tests against a three-node comity cluster.
{passed:,} of {total:,} tests pass ({share:.1%}), and the runner skips another {skipped}.
`python -m tests.compatibility VALKEY_CLONE` runs them and writes this page.

The runner calls `./runtest --host --port` with the tags
`{tags}`. Most tests run in database 9.

- Valkey leaves out the tests that inspect its own process (`external:skip`). These are all of `info` and
  `maxmemory`, and parts of other units. All of `querybuf` and `type/list-2` is tagged `slow`.
- In `pubsubshard`, `acl`, `acl-v2` and `auth`, only the blocks that need no replica or ACL file are run.
- If a unit ends early, the runner counts its tests on `valkey-server`. Those not reached count as failures.

## Results by unit

| Unit | Passed | Failed | Not reached | Skipped |
|---|---|---|---|---|
"""


def _row(*cells: object) -> str:
    return "| " + " | ".join(str(cell).replace("|", "\\|") for cell in cells) + " |\n"


def page(units: list[Unit]) -> str:
    """Render the results as the Markdown page."""
    passed, total = sum(unit.passed for unit in units), sum(unit.total for unit in units)
    skipped = sum(len(unit.skipped) for unit in units)
    lines = [HEAD.format(tags=TAGS, passed=passed, total=total, share=passed / (total or 1), skipped=skipped)]
    lines += [_row(u.name, u.passed, len(u.failed), u.unreached, len(u.skipped)) for u in units]
    lines.append(f"\n{FAILING}\n\n{COLUMNS}")
    for unit in units:
        lines += [_row(unit.name, name, reason_of(name)) for name in unit.failed]
        lines += [_row(unit.name, EARLY, unit.broken)] if unit.broken else []
    lines.append(f"\n{SKIPPING}\n\nThese tests cannot pass, and could disturb later tests.\n\n{COLUMNS}")
    lines += [_row(unit.name, name, reason_of(name, SKIPPED)) for unit in units for name in unit.skipped]
    return "".join(lines)


def units_of(text: str) -> dict[str, Unit]:
    """Parse the results from an existing page."""
    counts, _, lists = text.partition(FAILING)
    failing, _, skipping = lists.partition(SKIPPING)
    units = {name: Unit(name, int(ok), [], [], "", int(rest)) for name, ok, rest in COUNTS.findall(counts)}
    for name, test, reason in ROWS.findall(failing):
        if name in units and test == EARLY:
            units[name] = units[name]._replace(broken=reason.replace("\\|", "|"))
        elif name in units:
            units[name].failed.append(test.replace("\\|", "|"))
    for name, test, _ in ROWS.findall(skipping):
        if name in units:
            units[name].skipped.append(test.replace("\\|", "|"))
    return units
