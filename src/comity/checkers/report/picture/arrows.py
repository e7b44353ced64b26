"""Routes arrows between boxes so that they avoid boxes, labels and each other.

There are few arrows, so each one tries a fixed set of candidate curves and takes the cheapest.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

ARROW_LABEL_HEIGHT = 18.0
ARROW_LABEL_CHARACTER_WIDTH = 7.0
SAMPLES_PER_CURVE = 24
ANCHOR_POSITIONS = (0.5, 0.28, 0.72, 0.12, 0.88)
"""Candidate end points of an arrow, as fractions of a box's width."""
LABEL_POSITIONS = (0.5, 0.4, 0.6, 0.3, 0.7, 0.22, 0.78)
"""Candidate label positions, as fractions of the way along an arrow."""
SAME_ROW_BEND = 40.0
"""Control-point offset, in pixels, of an arrow between two boxes in the same row."""
ARROWHEAD_LENGTH = 10.0


def arrow_label_width(label: str) -> float:
    """Return the width of an arrow's label in pixels."""
    return ARROW_LABEL_CHARACTER_WIDTH * len(label) + 12


class Box(NamedTuple):
    """A rectangle."""

    left: float
    top: float
    right: float
    bottom: float

    def overlaps(self, other: Box, room: float = 0.0) -> bool:
        """Return True if the boxes overlap or are less than `room` apart."""
        return (
            self.left < other.right + room
            and other.left < self.right + room
            and self.top < other.bottom + room
            and other.top < self.bottom + room
        )

    def contains(self, x: float, y: float, room: float = 0.0) -> bool:
        """Return True if the point is inside the box or less than `room` from it."""
        return self.left - room < x < self.right + room and self.top - room < y < self.bottom + room


class Arrow(NamedTuple):
    """A labelled arrow between two boxes, identified by their keys."""

    source: int
    target: int
    label: str


class RoutedArrow(NamedTuple):
    """A routed arrow: the SVG paths of its line and head, and the box of its label."""

    arrow: Arrow
    path: str
    head: str
    label_box: Box


class _Curve(NamedTuple):
    """A candidate cubic Bezier curve: its control points, sampled points, and attachment points on
    the boxes.
    """

    control_points: tuple[tuple[float, float], ...]
    points: list[tuple[float, float]]
    attachments: tuple[tuple[int, bool, float], tuple[int, bool, float]]
    """For the start and the end: (key of the box, True for its top edge, x coordinate)."""


def route(arrows: Sequence[Arrow], boxes: Mapping[int, Box]) -> list[RoutedArrow]:
    """Route every arrow between two distinct boxes, giving the shortest arrows first choice."""
    drawn: list[_Curve] = []
    chips: list[Box] = []
    ways: dict[Arrow, RoutedArrow] = {}
    for arrow in sorted(arrows, key=lambda arrow: _length(boxes[arrow.source], boxes[arrow.target])):
        if arrow.source == arrow.target:
            continue
        best = None
        min_cost = math.inf
        for curve in _curves(arrow, boxes):
            base = _cost(curve, arrow, boxes, drawn, chips)
            for rank, along in enumerate(LABEL_POSITIONS):
                if base >= min_cost:
                    break
                chip = _label_box(curve, along, arrow.label)
                cost = base + 0.5 * rank + _label_cost(chip, boxes, drawn, chips)
                if cost < min_cost:
                    best, min_cost = (curve, chip), cost
        assert best is not None
        curve, chip = best
        drawn.append(curve)
        chips.append(chip)
        ways[arrow] = RoutedArrow(arrow, _path(curve), _head(curve), chip)
    return [ways[arrow] for arrow in arrows if arrow in ways]


def _length(source: Box, target: Box) -> float:
    """Return a distance between two boxes in which vertical separation counts most."""
    return abs(source.top - target.top) + abs(source.left + source.right - target.left - target.right) / 8


def _curves(arrow: Arrow, boxes: Mapping[int, Box]) -> list[_Curve]:
    """Return the candidate curves for `arrow`."""
    source, target = boxes[arrow.source], boxes[arrow.target]
    curves = []
    for start, end in itertools.product(ANCHOR_POSITIONS, ANCHOR_POSITIONS):
        x1 = source.left + start * (source.right - source.left)
        x2 = target.left + end * (target.right - target.left)
        if source.top == target.top:
            for above in (True, False):
                y1 = source.top if above else source.bottom
                y2 = target.top if above else target.bottom
                bend = -SAME_ROW_BEND if above else SAME_ROW_BEND
                corners = ((x1, y1), (x1, y1 + bend), (x2, y2 + bend), (x2, y2))
                curves.append(_curve(corners, ((arrow.source, above, x1), (arrow.target, above, x2))))
        else:
            down = source.top < target.top
            y1, y2 = (source.bottom, target.top) if down else (source.top, target.bottom)
            bend = max(20.0, abs(y2 - y1) * 0.5) * (1 if down else -1)
            corners = ((x1, y1), (x1, y1 + bend), (x2, y2 - bend), (x2, y2))
            curves.append(_curve(corners, ((arrow.source, not down, x1), (arrow.target, down, x2))))
    return curves


def _curve(
    corners: tuple[tuple[float, float], ...], sides: tuple[tuple[int, bool, float], tuple[int, bool, float]]
) -> _Curve:
    return _Curve(
        corners,
        [_point_at(corners, step / SAMPLES_PER_CURVE) for step in range(SAMPLES_PER_CURVE + 1)],
        sides,
    )


def _point_at(corners: tuple[tuple[float, float], ...], t: float) -> tuple[float, float]:
    weights = ((1 - t) ** 3, 3 * (1 - t) ** 2 * t, 3 * (1 - t) * t**2, t**3)
    return (
        sum(weight * x for weight, (x, _) in zip(weights, corners, strict=True)),
        sum(weight * y for weight, (_, y) in zip(weights, corners, strict=True)),
    )


def _cost(
    curve: _Curve, arrow: Arrow, boxes: Mapping[int, Box], drawn: Sequence[_Curve], chips: Sequence[Box]
) -> float:
    """Return the penalty of a curve for its length and for crossing boxes, labels and other arrows."""
    first, last = curve.points[0], curve.points[-1]
    cost = math.dist(first, last) / 60
    inner = curve.points[1:-1]
    for name, box in boxes.items():
        room = 2.0 if name not in {arrow.source, arrow.target} else 0.0
        cost += 5 * sum(box.contains(x, y, room) for x, y in inner)
    for chip in chips:
        cost += 10 * sum(chip.contains(x, y, 2) for x, y in inner)
    for other in drawn:
        cost += 3 * sum(
            abs(x - u) < 5 and abs(y - v) < 5 for x, y in curve.points for u, v in other.points[::2]
        )
        for name, above, x in curve.attachments:
            for other_name, other_above, u in other.attachments:
                if (name, above) == (other_name, other_above) and abs(x - u) < 18:
                    cost += 15
    if boxes[arrow.source].top == boxes[arrow.target].top:
        # Within a row, prefer connecting the facing ends of the two boxes.
        cost += abs(first[0] - last[0]) / 20
    return cost


def _label_box(curve: _Curve, along: float, label: str) -> Box:
    x, y = _point_at(curve.control_points, along)
    half = arrow_label_width(label) / 2
    return Box(x - half, y - ARROW_LABEL_HEIGHT / 2, x + half, y + ARROW_LABEL_HEIGHT / 2)


def _label_cost(chip: Box, boxes: Mapping[int, Box], drawn: Sequence[_Curve], chips: Sequence[Box]) -> float:
    cost = 60.0 * sum(chip.overlaps(box, 2) for box in boxes.values())
    cost += 90.0 * sum(chip.overlaps(other, 3) for other in chips)
    cost += 8.0 * sum(chip.contains(x, y, 2) for other in drawn for x, y in other.points)
    return cost


def _path(curve: _Curve) -> str:
    """Return the SVG path of the line, shortened to end at the arrowhead."""
    (x1, y1), (a, b), (c, d), (x2, y2) = curve.control_points
    ux, uy = _direction(curve)
    x, y = x2 - ux * (ARROWHEAD_LENGTH - 2), y2 - uy * (ARROWHEAD_LENGTH - 2)
    return f"M{x1:.1f} {y1:.1f}C{a:.1f} {b:.1f} {c:.1f} {d:.1f} {x:.1f} {y:.1f}"


def _head(curve: _Curve) -> str:
    """Return the SVG path of the arrowhead."""
    x, y = curve.points[-1]
    ux, uy = _direction(curve)
    bx, by = x - ARROWHEAD_LENGTH * ux, y - ARROWHEAD_LENGTH * uy
    return f"M{x:.1f} {y:.1f}L{bx - 5 * uy:.1f} {by + 5 * ux:.1f}L{bx + 5 * uy:.1f} {by - 5 * ux:.1f}z"


def _direction(curve: _Curve) -> tuple[float, float]:
    """Return the unit tangent at the end of the curve, which points straight up or down."""
    (c, d), (x, y) = curve.control_points[2:]
    length = math.dist((c, d), (x, y)) or 1.0
    return (x - c) / length, (y - d) / length
