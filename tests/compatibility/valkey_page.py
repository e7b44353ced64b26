"""Write the results of Valkey's tests as a Markdown page, and store them for partial reruns."""

import json

from tests.compatibility.client_differences import DIFFERENCES
from tests.compatibility.reasons import SKIPPED, reason_of
from tests.compatibility.valkey_units import TAGS, Unit

HEAD = """# Valkey test suite results

This page lists the results of Valkey's command tests against a three-node comity cluster.
{passed:,} of {total:,} tests pass ({share:.1%}), and the runner skips another {skipped}.
`make compatibility VALKEY=path` runs them from a checkout and writes this page.
It exits with an error if a test fails for a reason that `tests/compatibility/reasons.py` does not list.
`tests/compatibility/valkey_results.json` has the counts of each unit and the names of the failing tests.

The runner calls `./runtest --host --port` with the tags
`{tags}`. Most tests run in database 9.

- Valkey leaves out the tests that inspect its own process (`external:skip`). These are all of `info` and
  `maxmemory`, and parts of other units. All of `querybuf` and `type/list-2` is tagged `slow`.
- In `pubsubshard`, `acl`, `acl-v2` and `auth`, only the blocks that need no replica or ACL file are run.
- If a unit ends early, the runner counts its tests on `valkey-server`. Those not reached count as failures.

## Failing tests

| Reason | Tests | Units |
|---|--:|---|
"""
SKIPPING = "\n## Skipped tests\n\nA failure of these tests could disturb later ones.\n\n"
CLIENTS = """
## Client libraries

`python -m tests.compatibility.client_suites` runs the tests of redis-py and fakeredis that pass on Valkey
9.1, and their tests of Bloom filters, JSON and search. Like Valkey, comity gets three primaries and three
replicas for the cluster tests. A search test may end with an error that names an unsupported command or
option. These differences make other tests fail:

"""


def page(units: list[Unit]) -> str:
    """Render the results as the Markdown page."""
    passed, total = sum(unit.passed for unit in units), sum(unit.total for unit in units)
    skipped = [name for unit in units for name in unit.skipped]
    failures: dict[str, list[str]] = {}
    for unit in units:
        for name in unit.failed:
            failures.setdefault(reason_of(name) or name, []).append(unit.name)
        if unit.broken:
            failures.setdefault(f"The unit ended early: {unit.broken}", []).extend(
                [unit.name] * unit.unreached
            )
    share = passed / (total or 1)
    lines = [HEAD.format(tags=TAGS, passed=passed, total=total, share=share, skipped=len(skipped))]
    for reason, where in failures.items():
        escaped = reason.replace("|", "\\|")
        lines.append(f"| {escaped} | {len(where)} | {', '.join(dict.fromkeys(where))} |\n")
    lines += [SKIPPING, *(f"- {reason_of(name, SKIPPED)}.\n" for name in skipped)]
    return "".join([*lines, CLIENTS, *(f"- {reason}.\n" for _, reason in DIFFERENCES)])


def stored(units: list[Unit]) -> str:
    """Return the results as JSON, with one line for each unit."""
    return "[\n" + ",\n".join(json.dumps(unit._asdict()) for unit in units) + "\n]\n"


def units_of(text: str) -> dict[str, Unit]:
    """Parse the output of `stored`."""
    return {fields["name"]: Unit(**fields) for fields in json.loads(text)}
