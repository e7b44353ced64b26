"""The order of recovery points, for restores, standbys and retention. It rests on no clock.

Within a run, the numbers of the segments decide. Runs are ordered by the log positions of their last points.
The times of the points only label them, and may go back and forth along this order.
"""

from collections.abc import Callable, Iterable
from itertools import zip_longest

from comity.backup.format import DATA, WHOLE, Pack, PackName

RECOVERY_POINT_GAP_MS = 5000
"""Recovery points that are at least this far apart have a gap, or a step of the clock, between them."""
MAX_UNREADABLE_POINTS = 8
"""How many of a run's last points are tried in order to learn its position."""

PositionOf = Callable[[PackName], int | None]
"""Returns the `log_position` of a segment, or None if it cannot be read."""


def log_position(pack: Pack) -> int | None:
    """Return how far the cluster had come at a segment's recovery point, or None if it has none.

    This is the index in the metadata log, to which every start of a backup adds an entry. The term is left
    out: a restored or recovered cluster begins at a higher index, but with the first term.
    """
    if pack.moment is None or 0 not in pack.moment.groups:
        return None
    return max(pack.moment.groups[0].position[1], pack.min_position)


def _last_points(names: Iterable[PackName]) -> dict[str, list[PackName]]:
    """Return the last few points of each run that has any, the latest complete one first."""
    found: dict[str, list[PackName]] = {}
    for name in sorted(names, key=lambda name: (name.kind == WHOLE, name), reverse=True):
        if name.kind != DATA and len(points := found.setdefault(name.run, [])) < MAX_UNREADABLE_POINTS:
            points.append(name)
    return found


def _positions(last: dict[str, list[PackName]], position_of: PositionOf) -> dict[str, int]:
    """Return the position of each run that has a readable point."""
    found = {}
    for run, points in last.items():
        if (position := next((at for at in map(position_of, points) if at is not None), None)) is not None:
            found[run] = position
    return found


def next_position(names: Iterable[PackName], position_of: PositionOf) -> int:
    """Return a position beyond those of all runs."""
    return max(_positions(_last_points(names), position_of).values(), default=0) + 1


def following_run(run: str) -> str:
    """Return an ID that sorts after `run`."""
    stem, _, count = run.partition("_again")
    return f"{stem}_again{int(count or 0) + 1:04}"


def in_order(names: Iterable[PackName], position_of: PositionOf) -> list[PackName]:
    """Return segments from the earliest to the latest. Runs without a recovery point come last."""
    names = sorted(names)
    last = _last_points(names)
    runs = sorted(last, key=lambda run: (last[run][0].at_ms, run))
    if len(runs) > 1:
        # An unreadable run keeps the place that its time gives it, so that a restore reports the damage.
        positions = _positions(last, position_of)
        readable = iter(sorted(positions, key=lambda run: (positions[run], run)))
        runs = [next(readable) if run in positions else run for run in runs]
    places = {run: place for place, run in enumerate(runs)}
    return sorted(names, key=lambda name: places.get(name.run, len(runs)))


def newest_recovery_point(names: Iterable[PackName], at_ms: int, *kinds: str) -> PackName | None:
    """Return the segment with the recovery point for the time `at_ms`, or None if all points are later.

    `names` are `in_order`. `kinds` selects complete (`WHOLE`) or incomplete (`PARTIAL`) points. A time after
    those of all points selects the last point. If the clock has shown a time twice, the second pass counts.
    """
    points = [name for name in names if name.kind in kinds]
    if all(name.at_ms <= at_ms for name in points):
        return points[-1] if points else None
    distances_ms: dict[PackName, int] = {}
    for name, following in zip_longest(points, points[1:]):
        is_passed = following is not None and name.at_ms <= following.at_ms <= at_ms
        if name.at_ms <= at_ms and not is_passed:
            idle_until_ms = following.idle_until_ms if following and following.run == name.run else 0
            distances_ms[name] = max(at_ms - max(name.at_ms, idle_until_ms), RECOVERY_POINT_GAP_MS)
    return min(reversed(distances_ms), key=distances_ms.__getitem__, default=None)


def is_step_back(earlier: PackName, later: PackName) -> bool:
    """Return whether the clock was set back between two recovery points."""
    return later.at_ms <= earlier.at_ms - RECOVERY_POINT_GAP_MS
