"""Background work is throttled to its share of the time."""

from comity.node.runtime.throttle import MAX_TURN_NS, PAUSE_FACTOR, CatchUpThrottle

FIRST_NS = 1_000_000_000


def test_throttle_grants_one_permit_per_turn_and_pauses_in_proportion_to_the_work() -> None:
    throttle = CatchUpThrottle()
    assert throttle.try_acquire(FIRST_NS)
    assert not throttle.try_acquire(FIRST_NS), "only one permit per turn"
    worked_ns = 5_000_000
    assert not throttle.try_acquire(FIRST_NS + worked_ns)
    assert throttle.until_ns == FIRST_NS + worked_ns + PAUSE_FACTOR * worked_ns
    assert throttle.try_acquire(throttle.until_ns)


def test_idle_time_does_not_count_as_work() -> None:
    throttle = CatchUpThrottle()
    assert throttle.try_acquire(FIRST_NS)
    later_ns = 60 * FIRST_NS
    throttle.try_acquire(later_ns)
    assert throttle.until_ns <= later_ns + PAUSE_FACTOR * MAX_TURN_NS
