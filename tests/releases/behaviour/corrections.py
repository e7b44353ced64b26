"""The tests of the last release that expect a wrong result, or the refusal of what is now supported."""

CORRECTED: dict[str, str] = {}
"""A test's ID, with or without its parameters -> the wrong result that it expects, and the right one.

Nothing else belongs here: a better design or a new limit is no correction. The next release empties the list.
"""

RESEEDED = {
    "tests/unit/blocks/programs/test_processes.py": (
        "SimulatedCluster(seed=3) for",
        "SimulatedCluster(seed=5) for",
    ),
}
"""A file -> the text that names a seed, and its replacement. Only for a test that needs its seed to draw
certain faults, which differ between releases. All its assertions still run. A release empties this too.
"""


def reseeded(path, source):
    """Return a test file of the last release, with the seed of `RESEEDED`."""
    if path not in RESEEDED:
        return source
    old, new = RESEEDED[path]
    assert source.count(old) == 1, f"{path} does not have {old!r} once. Remove it from RESEEDED."
    return source.replace(old, new)


def problems(failures, corrected):
    """The failures (ID -> report) that no correction explains, and the corrections that explain none."""
    unused = set(corrected)
    for test, report in failures.items():
        entries = {each for each in (test, test.partition("[")[0]) if corrected.get(each)}
        unused -= entries
        if not entries:
            yield f"{test} passed in the release. Restore that behaviour.\n{report}"
    for test in sorted(unused):
        yield f"{test} does not fail, or has no reason. Remove it from CORRECTED."
