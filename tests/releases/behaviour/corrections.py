"""The tests of the last release that expect a wrong result."""

_COPY = "tests/unit/blocks/replicated/test_copy.py::"

CORRECTED: dict[str, str] = {
    _COPY + "test_copy_with_older_code_stops_instead_of_skipping_a_call": (
        "A call that older copies lacked stopped them all for good. It is now refused."
    ),
    _COPY + "test_outvoted_copy_stops_and_its_state_is_not_stored": (
        "A faulty copy acknowledged a result that the others then discarded. Its outcome is now unknown."
    ),
    _COPY + "test_two_copies_that_differ_both_stop_and_a_third_decides": (
        "One copy stopped the other, and a third replaced an acknowledged result. Now one copy continues."
    ),
    _COPY + "test_concurrent_calls_share_an_entry_and_keep_their_order": (
        "It counts a log without outcomes, whose replay could drop acknowledged calls. The calls still share "
        "an entry, and their outcomes have another."
    ),
    _COPY + "test_reads_and_rejected_calls_write_nothing": (
        "It counts a log that did not know a reading copy, which a new method then stopped. The copy now "
        "registers once, and reads still write nothing."
    ),
}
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
