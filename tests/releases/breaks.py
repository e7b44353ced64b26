"""The deliberate breaks of what the last release documented. The next release empties the list.

A break needs a gain for users, and a step on the upgrade page. It also names what the guards then find.
"""

import re
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Break:
    gain: str
    step: str
    """Words of the step, as the last release's section of `docs/operating/upgrades.md` has them."""
    interfaces: tuple[str, ...] = ()
    """Regular expressions for the lines that `test_public_surface.py` prints."""
    tests: tuple[str, ...] = ()
    """IDs of the release's tests that fail, with or without their parameters."""
    blocks: dict[str, tuple[str, str]] = field(default_factory=dict)
    """A Python block of the release's manual -> a text in it, and what the step replaces it with."""
    edits: dict[str, tuple[str, str]] = field(default_factory=dict)
    """A folder of the release's tests -> a regular expression, and what the step replaces it with."""


def released(path, *names):
    return tuple(f"tests/unit/{path}::test_{name}" for name in names)


BREAKS = [
    Break(
        "The package and its simulator carry no tests of comity itself",
        "replace `comity simulate` with `python -m comity_selftest` in a clone",
        interfaces=(
            r"cli comity simulate --[\w-]+ is refused: .*`python -m comity_selftest`",
            r"python comity\.simulator\.campaign\.Plan lost \.(backend|bystander|crowd|generated|load)_case$",
            # Counts that are listed only if they are not 0, as they were in the further workloads.
            r".*JSON key: comity simulate --json: \.(restores\.|operations\.(fail|info))",
        ),
        tests=released("simulator/test_workload_table.py", "plan_rejects_an_unknown_workload"),
    ),
    Break(
        "A violation names its workload once",
        "read a violation's `workload` instead of its flags",
        interfaces=(r"python comity\.simulator\.campaign\.MutantSearch lost \.to_json$",),
    ),
    Break("A saved case has a server's features by default", "For its former timing, set each to `false`"),
    Break(
        "No tool misreads an old node",
        "The tools need nodes of 0.9.0 or later",
        interfaces=("error phrase: '`ONIDLE`' is gone",),
    ),
    Break(
        "A protocol needs no rule for peers that cannot exist",
        "`CoreContext.all_confirm_by_default` is gone",
        interfaces=(r".*CoreContext.*all_confirm_by_default",),
    ),
]


def unexplained_interfaces(problems, breaks=BREAKS):
    """The problems of the public surface that no break explains."""
    patterns = [pattern for each in breaks for pattern in each.interfaces]
    return [each for each in problems if not any(re.match(pattern, each) for pattern in patterns)]


def unexplained_tests(failures, breaks=BREAKS, left_out=()):
    """The failures (ID -> report) that no break explains, and the listed tests that ran and did not fail."""
    listed = {test for each in breaks for test in each.tests}
    unused = listed - {name for test in left_out for name in (test, test.partition("[")[0])}
    for test, report in failures.items():
        entries = listed & {test, test.partition("[")[0]}
        unused -= entries
        if not entries:
            yield f"{test} passed in the release. Restore that behaviour, or list the break.\n{report}"
    for test in sorted(unused):
        yield f"{test} does not fail. Remove it from BREAKS."


def upgraded(name, code, breaks=BREAKS):
    """A block of the release's manual, after the upgrade steps."""
    for old, new in (each.blocks[name] for each in breaks if name in each.blocks):
        assert old in code, f"{name} does not have {old!r}"
        code = code.replace(old, new)
    return code


def upgraded_test(path, code, breaks=BREAKS):
    """A file of the release's tests, after the upgrade steps."""
    for folder, (old, new) in (edit for each in breaks for edit in each.edits.items()):
        if path.startswith(folder):
            code = re.sub(old, new, code)
    return code
