"""Records that refer to the compacted part of a log, as after a snapshot from another history."""

import pytest

from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import LogRecovery

FOURTH = Entry(2, 0, b"fourth")


@pytest.fixture
def recovery():
    recovery = LogRecovery()
    recovery.base(3, 1)
    recovery.entry(4, FOURTH)
    return recovery


@pytest.mark.parametrize("index", [1, 3])
def test_record_of_a_compacted_entry_does_not_truncate_the_log(recovery, index):
    recovery.entry(index, Entry(1, 0, b"old"))
    assert (recovery.log.base, recovery.log.entries) == (3, [FOURTH])


@pytest.mark.parametrize(("term", "entries"), [(1, [FOURTH]), (2, [])])
def test_second_base_at_one_index_keeps_later_entries_only_if_its_term_is_the_same(recovery, term, entries):
    recovery.base(3, term)
    assert (recovery.log.base_term, recovery.log.entries) == (term, entries)
