"""The checks of a crowd's transactions notice each way in which one can go wrong."""

import pytest

from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Operation
from comity_selftest.crowds.ledger import DECLARED, DENIED, WHOLE, PairLedger
from comity_selftest.model.data import Stored

COMMITTED, UNKNOWN, REFUSED = (
    Operation(at_ms=0, client=0, kind=kind, key="pair", value=f"t{number},")
    for number, kind in enumerate((WHOLE, WHOLE, DENIED))
)
QUEUEING = ["OK", "QUEUED", "QUEUED"]


def check(first, second=None, replies=(*QUEUEING, [3, 3]), read="t0,"):
    ledger = PairLedger()
    for operation in (COMMITTED, UNKNOWN, REFUSED):
        ledger.on_sent(operation)
    ledger.on_committed(COMMITTED, [*replies])
    ledger.on_refused(REFUSED)
    ledger.on_read(COMMITTED, read)
    ledger.check({(0, b"pair.a"): Stored(first), (0, b"pair.b"): Stored(second or first)})


@pytest.mark.parametrize("text", [b"t0,", b"t0,t1,"])
def test_transaction_with_an_unknown_outcome_may_have_committed(text):
    check(text)


@pytest.mark.parametrize(
    ("outcome", "detail"),
    [
        ({"first": b""}, "has ended at 3"),
        ({"first": b"t1,t0,"}, "has ended at 3"),
        ({"first": b"t0,t1,t1,"}, "has a repeat"),
        ({"first": b"t0,t1,", "second": b"t0,"}, "has a part"),
        ({"first": b"t0,t2,"}, "was refused"),
        ({"first": b"t0,", "read": ""}, "has overtaken"),
        ({"first": b"t0,", "read": "t0,t1,"}, "was 't0,t1,'"),
        ({"first": b"t0,", "replies": [*QUEUEING, [3]]}, "has got"),
        ({"first": b"t0,", "replies": [*QUEUEING, None]}, "has got"),
        ({"first": b"t0,", "replies": ["OK", "QUEUED", "OK", [3, 3]]}, "has got"),
    ],
)
def test_wrong_outcome_is_a_violation(outcome, detail):
    with pytest.raises(ViolationFound, match=detail):
        check(**outcome)


@pytest.mark.parametrize(("reply", "detail"), [([3, 3], "has overtaken"), ([9], "has got")])
def test_wrong_reply_to_a_later_script_is_a_violation(reply, detail):
    ledger = PairLedger()
    first, second = (Operation(at_ms=0, client=0, kind=DECLARED, key="pair", value=each) for each in "ab")
    ledger.on_committed(first, [[6, 6]])
    with pytest.raises(ViolationFound, match=detail):
        ledger.on_committed(second, [reply])
