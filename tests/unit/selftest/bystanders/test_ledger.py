"""The ledger of the bystander workload accepts only whole transactions."""

from contextlib import nullcontext

import pytest

from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Operation
from comity_selftest.bystanders.ledger import Ledger

REPLIES = {"ok": [1, 1, 1], "fail": "EXECABORT", "info": "INDETERMINATE"}


@pytest.mark.parametrize(
    ("outcome", "counts", "messages", "is_whole"),
    [
        ("ok", (1, 1), 1, True),
        ("fail", (0, 0), 0, True),
        ("info", (0, 0), 0, True),
        ("info", (1, 1), 0, True),
        ("ok", (1, 0), 1, False),
        ("ok", (2, 2), 1, False),
        ("ok", (1, 1), 0, False),
        ("ok", (1, 1), 2, False),
        ("fail", (1, 1), 0, False),
        ("info", (0, 1), 0, False),
        ("info", (0, 0), 1, False),
    ],
)
def test_writes_and_message_must_fit_the_outcome(outcome, counts, messages, is_whole):
    ledger = Ledger()
    call = ledger.begin(Operation(at_ms=0, client=0, kind="announcement", key="a b", value="v"), 1, 0)
    ledger.end(call, outcome, REPLIES[outcome])
    lists = {key: ["v"] * count for key, count in zip("ab", counts, strict=True)}
    with nullcontext() if is_whole else pytest.raises(ViolationFound, match="transactions"):
        ledger.check_whole(lists, {1: ["v"] * messages})
