"""Which recovery point a time selects, and how old a point is, when the clock has stepped."""

import pytest

from comity.backup.errors import BackupError
from comity.backup.format import WHOLE, PackName
from comity.backup.point_ages import DISTRUSTED_PAUSES, latest_times_ms
from comity.backup.point_order import following_run, in_order, newest_recovery_point
from comity.ops.backup_common import parse_time_ms
from comity.ops.restore.restore import clock_notes

AHEAD = (10, 11, 1000, 1001, 14, 15)
BEHIND = (1000, 1001, 10, 11, 1004, 1005)


def points(times_s, run="a"):
    return [PackName(run, number, 1, 1000 * at_s, WHOLE) for number, at_s in enumerate(times_s, 1)]


@pytest.mark.parametrize(
    ("times_s", "at_s", "number"),
    [
        *[(AHEAD, *each) for each in [(10, 1), (12, 2), (14, 5), (500, 6), (1000, 3), (2000, 6)]],
        *[(BEHIND, *each) for each in [(1000, 1), (1003, 2), (1004, 5), (2000, 6)]],
        ((10, 20, 30, 10, 20, 30), 21, 5),
    ],
)
def test_time_selects_the_nearest_earlier_point_and_the_second_pass(times_s, at_s, number):
    assert newest_recovery_point(points(times_s), 1000 * at_s, WHOLE).number == number


def test_restore_warns_only_of_a_time_that_the_clock_went_back_across():
    listing = dict.fromkeys(points(AHEAD), 1)
    assert [len(clock_notes(listing, 1000 * at_s)) for at_s in (12, 500, 2000)] == [0, 1, 0]


def test_future_time_is_accepted_only_if_the_backup_has_it():
    assert parse_time_ms("2100-01-01", lambda: points([4_102_444_800])) == 4_102_444_800_000
    with pytest.raises(BackupError, match="in the future"):
        parse_time_ms("2100-01-02", lambda: points([4_102_444_800]))


@pytest.mark.parametrize(("readable", "order"), [("abc", "bac"), ("ab", "cba"), ("", "cab")])
def test_runs_are_ordered_by_position_and_an_unreadable_one_by_its_time(readable, order):
    names = [*points([20], "a"), *points([30], "b"), *points([10], "c")]
    positions = {run: "bac".index(run) for run in readable}
    assert "".join(name.run for name in in_order(names, lambda name: positions.get(name.run))) == order


def test_following_runs_have_rising_ids():
    runs = ["20270103T123103_33371d06"]
    for _ in range(11):
        runs.append(following_run(runs[-1]))
    assert runs == sorted(set(runs))


def test_points_of_a_backup_that_runs_once_a_day_grow_old():
    days = DISTRUSTED_PAUSES + 3
    names, now_ms = points(range(0, 86_400 * days + 1, 86_400)), 86_400_000 * days
    assert now_ms - latest_times_ms(names, now_ms)[names[0]] == 3 * 86_400_000


def test_run_in_a_pause_of_another_is_no_older_than_its_own_times():
    names = [*points([100], "b"), *points([*range(1, 90), *range(101, 200)], "a")]
    assert latest_times_ms(names, 200_000)[names[0]] == 100_000
