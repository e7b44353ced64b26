"""A cluster's missing keys count as deleted only after a survey that the copies have reached."""

import pytest

from comity.ops.follow.psync import deletions
from comity.ops.follow.source import Changes

KEY = 0, b"k"


def missing(*_):
    return None


@pytest.mark.parametrize(
    ("limit", "changes", "due"),
    [
        (1, Changes({KEY}), Changes({KEY})),
        (0, Changes({KEY}), Changes(databases={0})),
        (1, Changes(everything=True), Changes(everything=True)),
    ],
)
def test_deletion_waits_for_a_survey_after_which_no_slot_has_moved(monkeypatch, limit, changes, due):
    monkeypatch.setattr(deletions, "MAX_CHANGED_KEYS", limit)
    held = deletions.HeldDeletions()
    held.filter(Changes(), 10, missing)
    held.add_survey(15)
    assert held.filter(changes, 20, missing) == Changes()
    held.add_survey(25)
    held.discard_surveys()
    held.add_survey(35)
    assert (held.filter(Changes(), 30, missing), held.holds(*KEY), held.limit_ms(30)) == (Changes(), True, 10)
    assert (held.filter(Changes(), 40, missing), held.holds(*KEY), held.limit_ms(40)) == (due, False, 40)
