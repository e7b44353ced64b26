"""The checks of the rewind workload find each kind of false reply, and excuse only the abandoned history."""

import pytest

from comity.simulator.errors import ViolationFound
from comity_selftest.rewinds.ledger import COUNT, LOCK, PUSH, RANGE, READ_COUNT, READ_LOCK, Call, check_calls

COPIED_NS, RESTORED_NS = 100, 200
FALSE_REPLIES = {
    "lost write": (["a"], [(PUSH, "b", "ok", 2)]),
    "wrong place": (["a", "b"], [(PUSH, "b", "ok", 1)]),
    "rejected write ran": (["a"], [(PUSH, "a", "fail", "CLUSTERDOWN")]),
    "abandoned list": (["a"], [(RANGE, "", "ok", ["x"])]),
    "stale list": (["a"], [(PUSH, "a", "ok", 1), (RANGE, "", "ok", [])]),
    "lock granted twice": ("a", [(LOCK, "a", "ok", "OK"), (LOCK, "b", "ok", "OK")]),
    "free lock denied": (None, [(LOCK, "a", "ok", None)]),
    "held lock seen free": ("a", [(LOCK, "a", "ok", "OK"), (READ_LOCK, "", "ok", [None])]),
    "repeated count": ("2", [(COUNT, "", "ok", 2), (COUNT, "", "ok", 2)]),
    "abandoned count": ("2", [(READ_COUNT, "", "ok", "3")]),
}


def check(final, steps, first_ns):
    calls = [
        Call(1, command, "key", value, first_ns + 2 * at, first_ns + 2 * at + 1, outcome, reply)
        for at, (command, value, outcome, reply) in enumerate(steps)
    ]
    check_calls(calls, {"key": final}, COPIED_NS, RESTORED_NS)


@pytest.mark.parametrize("name", FALSE_REPLIES)
def test_false_reply_is_excused_only_between_the_copies_and_the_restore(name):
    check(*FALSE_REPLIES[name], COPIED_NS)
    for first_ns in (0, RESTORED_NS):
        with pytest.raises(ViolationFound):
            check(*FALSE_REPLIES[name], first_ns)


def test_counter_may_grow_only_by_increments_that_may_have_run():
    check("6", [(COUNT, "", "ok", 5), (COUNT, "", "info", None)], RESTORED_NS)
    with pytest.raises(ViolationFound):
        check("6", [(COUNT, "", "ok", 5), (COUNT, "", "fail", "CLUSTERDOWN")], RESTORED_NS)
