"""Estimates the ages of recovery points for retention, so that a step of a clock deletes none early.

A point is as old as the intervals between the later points add up to. A step back adds nothing. A step
forward looks like a pause of the backup, so the longest pauses add nothing either. The estimate needs only
the names in the target, and therefore survives a restart.
"""

from collections.abc import Sequence
from heapq import heappop, heappush

from comity.backup.format import DATA, PackName
from comity.backup.idle import IDLE_POINT_INTERVAL_MS
from comity.backup.point_order import RECOVERY_POINT_GAP_MS

DISTRUSTED_PAUSES = 16
"""How many pauses do not count. Without a limit, a backup that runs once a night would keep everything."""


def _interval_ms(earlier: PackName, later: PackName) -> tuple[int, int]:
    """Return the time between two points as the part that is known to have passed, and a pause."""
    total_ms = max(0, later.at_ms - earlier.at_ms)
    if earlier.run != later.run:
        return (total_ms, 0) if total_ms <= RECOVERY_POINT_GAP_MS else (0, total_ms)
    idle_ms = max(0, later.idle_until_ms - earlier.at_ms)
    if idle_ms > IDLE_POINT_INTERVAL_MS + RECOVERY_POINT_GAP_MS:
        return 0, total_ms
    is_steady = total_ms - idle_ms <= RECOVERY_POINT_GAP_MS * (later.number - earlier.number)
    return (total_ms, 0) if is_steady else (idle_ms, total_ms - idle_ms)


def latest_times_ms(names: Sequence[PackName], now_ms: int) -> dict[PackName, int]:
    """Return the latest time at which each recovery point may have been taken, by the clock that shows
    `now_ms`. `names` are `in_order`. They may leave out points that followed each other without a gap.
    """
    points = [name for name in names if name.kind != DATA]
    if not points:
        return {}
    later = PackName("", 0, 0, max(now_ms, points[-1].at_ms), DATA)
    found, time_ms, pauses_ms = {}, later.at_ms, list[int]()
    for name in reversed(points):
        passed_ms, pause_ms = _interval_ms(name, later)
        heappush(pauses_ms, pause_ms)
        time_ms -= passed_ms + (heappop(pauses_ms) if len(pauses_ms) > DISTRUSTED_PAUSES else 0)
        if name.run != later.run and name.at_ms <= now_ms:  # An earlier release may have alternated the runs.
            time_ms = max(time_ms, name.at_ms)
        found[name], later = time_ms, name
    return found
