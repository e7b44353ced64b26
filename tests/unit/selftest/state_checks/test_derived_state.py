import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity_selftest.state_checks.derived_state import find_stale_state

MISTAKES = {
    "the key count": lambda context: setattr(context, "keys", 3),
    "the expiry index has": lambda context: context.expiry.add(70, b"s"),
    "the expiry index of fields": lambda context: context.field_expiry.remove(60, b"h"),
    "the count of the expiry index": lambda context: context.expiry.remove(70, b"s"),
    "the table of field TTLs": lambda context: context.cell(b"h")[0].trees[0].cut(0, 2),
    "the order of field TTLs": lambda context: context.cell(b"h")[0].trees[1].cut(0, 1),
    "the change feed": lambda context: setattr(context.feed, "retained_bytes", 100),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_state_that_does_not_fit_the_keys_is_named(name: str) -> None:
    context = StateMachine(0, MemoryEngine(), StoreLimits()).context
    for line in (b"SET s v PX 40", b"PEXPIRE s 50", b"HSET h a 1 b 2", b"HPEXPIRE h 60 FIELDS 1 a"):
        execute(context, line.split())
    assert find_stale_state(context) is None
    MISTAKES[name](context)
    assert (find_stale_state(context) or "").startswith(name)
