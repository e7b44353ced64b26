"""The SVG shapes and colours shared by space-time diagrams, which have one lane per node (Lamport 1978).

Each diagram does its own layout. Coordinates are in pixels, with y increasing downwards.
"""

import math

from comity.drawing.svg import Markup, path, text

GREY, BLUE, RED = "#868e96", "#1c7ed6", "#e03131"
VIOLATION_STYLE = f".flaw{{fill:{RED};font-weight:600}}"
"""The CSS rule that a document needs for `violation_text`."""
_LANE_COLOUR = "#ced4da"

Point = tuple[float, float]


def vertical_lane(x: int, top: int, bottom: int) -> Markup:
    """Return a node's lane in a diagram where time runs downwards."""
    return path(f"M{x} {top}V{bottom}", stroke=_LANE_COLOUR)


def horizontal_lane(y: int, left: int, right: int) -> Markup:
    """Return a node's lane in a diagram where time runs to the right."""
    return path(f"M{left} {y}H{right}", stroke=_LANE_COLOUR)


def message_arrow(start: Point, end: Point, gap: int = 6, **style: str | float) -> Markup:
    """Return an arrow that stops `gap` pixels before `end`, which leaves room for the receive event's dot."""
    right, down = end[0] - start[0], end[1] - start[1]
    angle = math.degrees(math.atan2(down, right))
    transform = f"translate({round(start[0], 1)} {round(start[1], 1)}) rotate({angle:.2f})"
    return path(f"M0 0H{math.hypot(right, down) - gap:.1f}m-7-3l7 3l-7 3", "", **style, transform=transform)


def step_number(left: int, y: int, number: int) -> Markup:
    """Return a step's number, placed just before its description, which starts at `left`."""
    return text(left - 12, y, str(number), "small", "end")


def violation_text(x: int, y: int, words: str) -> Markup:
    """Return one highlighted line of a violation's description."""
    return text(x, y, words, "flaw")
