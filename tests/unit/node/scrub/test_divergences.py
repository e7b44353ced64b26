"""Which sequences of verdicts make a backup replace its snapshot."""

import pytest

from comity.node.scrub.comparison import judge
from comity.node.scrub.divergences import Divergences
from comity.replica import Members


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("aaa aa-", []),
        ("aaa aab aab aa- aab", [(2, (3,))]),
        ("aab aaa aaa", [(1, ())]),
        ("aab aaa aab", [(3, (3,))]),
        ("aab baa", [(2, (1,))]),
        ("abc abc", []),
        ("abc aaa aaa", [(2, ())]),
    ],
)
def test_each_difference_counts_once_and_outlasts_its_repair(history, expected):
    divergences, previous = Divergences(), None
    for marker, letters in enumerate(history.split(), 1):
        digests = {node: letter.encode() for node, letter in enumerate(letters, 1) if letter != "-"}
        verdict = judge(Members((1, 2, 3)), digests, marker, marker, 0)
        divergences.note(7, verdict, previous, 0)
        previous = verdict
    assert [(each.marker, each.wrong) for each in divergences.of([7])] == expected
    assert divergences.of([8]) == ()
