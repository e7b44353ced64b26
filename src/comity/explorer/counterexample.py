"""Renders a counterexample trace as lines of text and as a space-time diagram."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import wrap

from comity.drawing.lanes import (
    BLUE,
    GREY,
    RED,
    VIOLATION_STYLE,
    message_arrow,
    step_number,
    vertical_lane,
    violation_text,
)
from comity.drawing.svg import circle, document, text
from comity.explorer.checker import INVOKED, Call
from comity.explorer.reactions import CRASH, LOSE, RECEIVE, REQUEST, SYNC, TIMEOUT, InputEvent
from comity.explorer.space import DUPLICATES, Step

ORANGE = "#f08c00"
STYLE_BY_EVENT = {
    RECEIVE: ("receives from {}: {!r}", GREY),
    REQUEST: ("starts {}", BLUE),
    TIMEOUT: ("times out: {}", ORANGE),
    SYNC: ("syncs its write to disk", GREY),
    CRASH: ("crashes and restarts", RED),
    LOSE: ("loses, because a crash broke the link from {}", RED),
}
"""The (description template, colour) of each kind of event."""
LANE, ROW, TOP, COLUMNS, LETTER = 90, 16, 80, 100, 7
"""Layout: the distance between nodes, the line height and the top margin in pixels, the characters per line,
and a character's width in pixels.
"""


@dataclass
class Line:
    """One step of a counterexample, ready for display."""

    node: int
    kind: str
    """The name of the `Model` method that handled the step's event, or "lose"."""
    words: str
    """The description of the step."""
    facts: list[str]
    """The client responses and decisions that the step produces."""
    sender: int = 0
    """The node that sent the received message, or 0 if the step receives none."""
    sent_in: int = 0
    """The 1-based step that sent the received message, or 0 if it was sent at startup."""


def trace_lines(steps: Sequence[Step], sent_at_start: Sequence[InputEvent] = ()) -> list[Line]:
    """Convert the steps of a trace to display lines."""
    lines = []
    sent: dict[InputEvent, list[int]] = defaultdict(list)
    for message in sent_at_start:
        sent[message].append(0)
    for number, step in enumerate(steps, 1):
        cause = step.event
        description = f"{cause.node} {STYLE_BY_EVENT[cause.method][0].format(*cause.arguments)}"
        facts = [
            fact for fact in step.reaction.facts if not (isinstance(fact, Call) and fact.stage == INVOKED)
        ]
        line = Line(cause.node.number, cause.method, description, list(map(str, facts)))
        if cause.method == RECEIVE:
            line.sender, line.sent_in = cause.arguments[0].number, next(iter(sent[cause]), 0)
            if step.cost == DUPLICATES:
                line.words += " (a duplicate stays in flight)"
            else:
                del sent[cause][:1]
        if step.is_ignored:
            line.words += " (ignored)"
        if step.lost:
            line.words += ": " + ", ".join(repr(message.arguments[1]) for message in step.lost)
        for message in step.lost:
            del sent[message][:1]
        for message in step.reaction.sent:
            sent[message].append(number)
        lines.append(line)
    return lines


def draw(title: str, nodes: int, lines: Sequence[Line], violation: str) -> str:
    """Return the space-time diagram as SVG. Time runs downwards, and undelivered messages are omitted."""
    across = [LANE * node - 40 for node in range(nodes + 2)]
    left, y, heights, parts = across[-1], TOP, [TOP], []
    for number, line in enumerate(lines, 1):
        y += 10
        heights.append(y + ROW - 4)
        if line.sender:
            start = across[line.sender], heights[line.sent_in]
            parts.append(message_arrow(start, (across[line.node], heights[-1]), stroke=GREY, fill="none"))
        colour = BLUE if line.facts and line.kind != CRASH else STYLE_BY_EVENT[line.kind][1]
        parts.append(circle(across[line.node], heights[-1], 5, line.words, fill=colour))
        parts.append(step_number(left, y + ROW, number))
        for label, kind in ((line.words, ""), ("; ".join(line.facts), "fact")):
            for row in wrap(label, COLUMNS, max_lines=3):
                y += ROW
                parts.append(text(left, y, row, kind))
    for row in wrap(violation, COLUMNS - 10, max_lines=3):
        y += ROW
        parts.append(violation_text(left, y + 10, row))
    frame = [text(24, 36, title, "title")]
    for node in range(1, nodes + 1):
        frame.append(text(across[node], TOP - 10, f"node {node}", "head", "middle"))
        frame.append(vertical_lane(across[node], TOP, y + 10))
    style = f".fact{{fill:{BLUE}}}{VIOLATION_STYLE}"
    return document(left + COLUMNS * LETTER, y + 34, title, [*frame, *parts], style)
