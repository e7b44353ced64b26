"""The upper bound on terms and other increasing counters accepted from a peer."""

from comity.replica.term_bound import ALWAYS_PLAUSIBLE_STEP, MIN_PLAUSIBLE_WALL_MS, within_reach

NOW_MS = 1_767_225_600_000
"""2026-01-01 00:00:00 UTC."""

MAX_INT = (1 << 63) - 1


def test_new_or_long_absent_node_accepts_realistic_term() -> None:
    years_of_elections_each_second = 20 * 365 * 86_400
    assert within_reach(years_of_elections_each_second, 0, NOW_MS)


def test_term_above_wall_clock_is_rejected() -> None:
    assert not within_reach(NOW_MS + 1, 5, NOW_MS)
    assert not within_reach(1 << 62, 5, NOW_MS)


def test_elections_continue_after_largest_accepted_bogus_term() -> None:
    bogus_term = NOW_MS
    assert within_reach(bogus_term, 5, NOW_MS)
    elected = bogus_term + 3
    assert within_reach(elected, bogus_term, NOW_MS)
    assert within_reach(elected, 5, NOW_MS + 3)


def test_reset_clock_does_not_block_plausible_terms() -> None:
    assert within_reach(NOW_MS + 1, NOW_MS, wall_ms=0)
    assert within_reach(MIN_PLAUSIBLE_WALL_MS, 0, wall_ms=0)


def test_small_steps_take_centuries_to_exhaust_term_range() -> None:
    at_a_million_messages_a_second_years = (
        (MAX_INT - NOW_MS) // ALWAYS_PLAUSIBLE_STEP // 1_000_000 // 86_400 // 365
    )
    assert at_a_million_messages_a_second_years > 250


def test_bound_scales_with_rate_per_millisecond() -> None:
    assert within_reach(NOW_MS * 1000, 0, NOW_MS, per_ms=1000)
    assert not within_reach(NOW_MS * 1000 + 1, 0, NOW_MS, per_ms=1000)
