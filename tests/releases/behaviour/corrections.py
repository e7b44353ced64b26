"""The tests of the last release that expect a wrong result, or the refusal of what is now supported."""

CORRECTED: dict[str, str] = {}
"""A test's ID, with or without its parameters -> the wrong result that it expects, and the right one.

Nothing else belongs here: a better design or a new limit is no correction. The next release empties the list.
"""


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
