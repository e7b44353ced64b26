"""How far a peer's word moves a number that only grows."""

from __future__ import annotations

from comity.replica.term_bound import ALWAYS_PLAUSIBLE_STEP, EARLIEST_MS, within_reach

NOW_MS = 1_767_225_600_000
"""The first second of 2026."""

LAST = (1 << 63) - 1


def test_whoever_was_away_for_years_or_is_new_believes_at_once_where_the_others_are() -> None:
    years_of_elections_each_second = 20 * 365 * 86_400
    assert within_reach(years_of_elections_each_second, 0, NOW_MS)


def test_a_number_ahead_of_time_is_not_believed() -> None:
    assert not within_reach(NOW_MS + 1, 5, NOW_MS)
    assert not within_reach(1 << 62, 5, NOW_MS)


def test_after_the_furthest_lie_there_is_room_above_and_whoever_missed_it_follows() -> None:
    lied = NOW_MS
    assert within_reach(lied, 5, NOW_MS)
    elected = lied + 3
    assert within_reach(elected, lied, NOW_MS)
    assert within_reach(elected, 5, NOW_MS + 3)


def test_a_clock_that_was_set_back_or_has_lost_its_time_keeps_nobody_from_following() -> None:
    assert within_reach(NOW_MS + 1, NOW_MS, wall_ms=0)
    assert within_reach(EARLIEST_MS, 0, wall_ms=0)


def test_step_by_step_the_end_is_never_reached() -> None:
    at_a_million_messages_a_second_years = (
        (LAST - NOW_MS) // ALWAYS_PLAUSIBLE_STEP // 1_000_000 // 86_400 // 365
    )
    assert at_a_million_messages_a_second_years > 250


def test_what_grows_faster_has_a_higher_bound() -> None:
    assert within_reach(NOW_MS * 1000, 0, NOW_MS, per_ms=1000)
    assert not within_reach(NOW_MS * 1000 + 1, 0, NOW_MS, per_ms=1000)
