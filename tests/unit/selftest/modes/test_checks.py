"""Each check accepts what its guarantee allows, and rejects the nearest reply that breaks it."""

from typing import Any

from comity.simulator.errors import ViolationFound
from comity.units import SECOND_NS
from comity_selftest.modes.calls import CART, CAUSE, COUNTER, EFFECT, SIBLINGS, Call
from comity_selftest.modes.checks import check_reads
from comity_selftest.modes.ledger import Ledger

REST = None
UNKNOWN, REJECTED = object(), object()
Step = tuple[int, str, Any] | None
"""A session, its command and the reply; or a rest."""


def fits(*steps: Step, level: str = "session", is_stale: bool = True, max_siblings: int = 0) -> bool:
    """Check steps that run one after another, a second apart."""
    ledger = Ledger(max_siblings, stale_levels={level} if is_stale else set())
    for number, step in enumerate(steps):
        now_ns = number * SECOND_NS
        if step is REST:
            ledger.rests_ns.append(now_ns)
            continue
        session, line, reply = step
        call = Call(number, tuple(line.split()), level, 1, session, session, now_ns)
        call.replied_ns, call.reply = now_ns + 1, reply
        call.outcome = "info" if reply is UNKNOWN else "fail" if reply is REJECTED else "ok"
        ledger.calls.append(call)
    try:
        check_reads(ledger)
    except ViolationFound:
        return False
    return True


def test_overwritten_value_is_allowed_only_for_a_stale_read_of_another_session_before_a_rest() -> None:
    writes = (1, "SET k a", "OK"), (1, "SET k b", "OK")
    for old in ("a", None):
        assert fits(*writes, (2, "GET k", old))
        assert not fits(*writes, (1, "GET k", old))
        assert not fits(*writes, (2, "GET k", old), is_stale=False)
        assert not fits(*writes, REST, (2, "GET k", old))
    assert fits(*writes, (1, "GET k", "a"), level="eventual")


def test_unknown_write_may_show_or_not_but_a_rejected_one_must_not() -> None:
    assert all(fits((1, "SET k a", UNKNOWN), REST, (1, "GET k", each)) for each in ("a", None))
    assert not fits((1, "SET k a", REJECTED), (1, "GET k", "a"))


def test_reads_are_monotonic_above_eventual() -> None:
    steps = (1, "SET k a", "OK"), REST, (1, "SET k b", "OK"), (2, "GET k", "b"), (2, "GET k", "a")
    assert not fits(*steps)
    assert fits(*steps, level="eventual")


def test_reader_of_an_effect_sees_its_cause() -> None:
    writes = (1, f"SET {CAUSE} a", "OK"), (1, f"SET {EFFECT} b", "OK")
    assert fits(*writes, (2, f"GET {EFFECT}", None), (2, f"GET {CAUSE}", None))
    assert not fits(*writes, (2, f"GET {EFFECT}", "b"), (2, f"GET {CAUSE}", None))


def test_value_may_be_absent_or_present_only_near_its_expiry() -> None:
    def replies(ttl_ms: int) -> list[str | None]:
        return [each for each in ("a", None) if fits((1, f"SET k a PX {ttl_ms}", "OK"), (1, "GET k", each))]

    assert [replies(500), replies(1000), replies(1500)] == [[None], ["a", None], ["a"]]


def test_element_is_replaced_by_a_delete_of_its_key_but_not_by_another_element() -> None:
    writes = (1, "HSET k f a", 1), (1, "HDEL k g", 0)
    assert [fits(*writes, (1, "HGET k f", each)) for each in ("a", None)] == [True, False]
    assert [fits(*writes, (1, "DEL k", 1), (1, "HGET k f", each)) for each in ("a", None)] == [False, True]


def test_counter_lies_between_the_acknowledged_and_the_sent_increments() -> None:
    writes = (1, f"INCR {COUNTER}", 1), (2, f"INCR {COUNTER}", UNKNOWN), REST
    assert [count for count in range(4) if fits(*writes, (3, f"GET {COUNTER}", count))] == [1, 2]


def test_sibling_is_superseded_only_by_a_writer_that_may_have_seen_it() -> None:
    def may_lose_first(*steps: Step) -> bool:
        return fits(*steps, REST, (3, f"{SIBLINGS} {CART}", ["b"]), max_siblings=2)

    first, second = (1, f"SET {CART} a", "OK"), (2, f"SET {CART} b", "OK")
    assert may_lose_first(first, (2, f"GET {CART}", "a"), second)
    assert not may_lose_first(first, (2, f"GET {CART}", None), second)
    assert may_lose_first(first, second)
    assert may_lose_first((2, f"SET {CART} b", UNKNOWN), first)
    assert not may_lose_first(second, first)
