"""Renders stacked space-time diagrams with discrete steps and a label on each event."""

from collections.abc import Sequence
from typing import NamedTuple

from comity.drawing.lanes import GREY, horizontal_lane, message_arrow
from comity.drawing.svg import circle, document, text
from comity.simulator.diagrams.space_time import STYLE

LEFT_MARGIN, LANE_HEIGHT, PANEL_HEIGHT = 140, 62, 215


class Arrow(NamedTuple):
    """A message between two lanes of a diagram, with the times at which it was `sent` and `arrived`. Lanes
    are numbered from 1.
    """

    sent: int
    sender: int
    arrived: int
    target: int
    colour: str = GREY


class Mark(NamedTuple):
    """A labelled event on a lane of a diagram."""

    time: int
    lane: int
    words: str
    colour: str = GREY


class Panel(NamedTuple):
    """The diagram of one run."""

    heading: str
    arrows: list[Arrow]
    marks: list[Mark]
    lanes: tuple[str, ...] = ("node 1", "node 2", "node 3")


def draw(title: str, panels: Sequence[Panel]) -> str:
    """Return the panels as one SVG document. Time runs to the right, at the same scale in all panels."""
    width = max(1000, LEFT_MARGIN + 60 + 66 * max(len(panel.marks) for panel in panels))
    scale = (width - LEFT_MARGIN - 60) / max(1, *(mark.time for panel in panels for mark in panel.marks))
    parts = [text(24, 36, title, "title")]
    for place, panel in enumerate(panels):
        top = 48 + place * PANEL_HEIGHT
        parts.append(text(24, top + 22, panel.heading, "head"))
        for lane, name in enumerate(panel.lanes, 1):
            y = top + lane * LANE_HEIGHT
            parts += [text(24, y + 4, name), horizontal_lane(y, LEFT_MARGIN - 40, width - 24)]
        for sent, sender, arrived, target, colour in panel.arrows:
            start = LEFT_MARGIN + sent * scale, top + sender * LANE_HEIGHT
            end = LEFT_MARGIN + arrived * scale, top + target * LANE_HEIGHT
            parts.append(message_arrow(start, end, gap=5, class_="m", stroke=colour))
        for time, lane, words, colour in panel.marks:
            x, y = LEFT_MARGIN + time * scale, top + lane * LANE_HEIGHT
            beside = y + 19 if lane == len(panel.lanes) else y - 10
            parts += [circle(x, y, 4, fill=colour), text(x, beside, words, "mark", "middle")]
    return document(width, 60 + len(panels) * PANEL_HEIGHT, title, parts, STYLE)
