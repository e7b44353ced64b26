"""Renders a failed run as numbered lines of text, or as a space-time diagram in which time runs downwards."""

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
from comity.drawing.svg import Markup, circle, document, element, path, text
from comity.learn.course.grading import Grade
from comity.learn.course.run import Step, printable

COLOURS = {"call": BLUE, "end": BLUE, "receive": GREY, "fault": RED}
LANE, ROW, COLUMNS, CHARACTER_WIDTH, MAX_SHOWN_STEPS = 66, 17, 115, 6.8, 90
"""Lane width and row height in pixels, characters per row, pixels per character, and the step limit."""


def _shown_steps(grade: Grade) -> list[tuple[int, Step]]:
    steps = list(enumerate(grade.steps))
    if len(steps) > MAX_SHOWN_STEPS:
        steps[MAX_SHOWN_STEPS // 2 : -MAX_SHOWN_STEPS // 2] = [
            (MAX_SHOWN_STEPS // 2, Step(None, f"... {len(steps) - MAX_SHOWN_STEPS} steps omitted ..."))
        ]
    return steps


def _line(grade: Grade, step: Step) -> str:
    who = "" if step.node is None else f"{grade.task.kind.lane_label} {step.node}: "
    return printable(who + step.words + (" -> " if step.effects else "") + "; ".join(step.effects))


def format_steps(grade: Grade) -> list[str]:
    """Return the run's steps as lines, numbered from 1."""
    return [f"{place + 1:3}  {_line(grade, step)}" for place, step in _shown_steps(grade)]


def _link(start: tuple[int, int], end: tuple[int, int], lasted: bool, colour: str) -> Markup:
    """Draw the line from a cause to its effect: a bar for an operation's duration if `lasted`, and otherwise
    a message.
    """
    right, down = end[0] - start[0], end[1] - start[1]
    if lasted:
        return path(f"M{start[0]} {start[1]}v{down}", stroke=BLUE, stroke_width=10, opacity=0.35)
    if not right:
        return path(f"M{start[0]} {start[1]}q-30 {down / 2} 0 {down}", stroke=colour, fill="none")
    return message_arrow(start, end, stroke=colour, fill="none")


def draw(sheet: str, grade: Grade) -> str:
    """Return the run as an SVG document. `sheet` names the exercise. Messages that never arrive are not
    drawn.
    """
    title = f"{sheet}, task {grade.task.name}: {grade.rule}"
    left, y = LANE * grade.task.nodes + 60, 42
    back, front = [text(24, 36, title, "title")], []
    for row in wrap(grade.why, COLUMNS):
        y += ROW
        back.append(violation_text(24, y, row))
    top = y = y + 36
    points: dict[int, tuple[int, int]] = {}
    for place, step in _shown_steps(grade):
        y += 5
        front.append(step_number(left, y + ROW, place + 1))
        if step.node is None:
            across = f"M24 {y + ROW - 4}H{left - 44}"
            front.append(path(across, stroke=COLOURS[step.kind], stroke_dasharray="4 4"))
        else:
            points[place] = point = 50 + LANE * step.node, y + ROW - 4
            for cause in filter(points.__contains__, step.causes):
                colour = RED if grade.steps[cause].kind == "fault" else GREY
                back.append(_link(points[cause], point, step.kind == "end", colour))
            front.append(circle(*point, 4.5, fill=COLOURS[step.kind]))
            if step.violates_rule:
                front.append(circle(*point, 9, "breaks the rule", fill="none", stroke=RED, stroke_width=2))
        weight = 700 if any(each.startswith("outputs") for each in step.effects) else ""
        ink, in_effects = RED if step.violates_rule else BLUE, False
        for row in wrap(_line(grade, step), COLUMNS):
            y += ROW
            cause_words, arrow, effects = ("", "", row) if in_effects else f" {row} ".partition(" -> ")
            in_effects |= bool(arrow)
            after = element("tspan", arrow and " → ", effects, fill=ink, font_weight=weight)
            front.append(element("text", cause_words, after, x=left, y=y))
    for node in range(grade.task.nodes):
        back.append(text(50 + LANE * node, top - 6, f"{grade.task.kind.lane_label} {node}", "head", "middle"))
        back.insert(0, vertical_lane(50 + LANE * node, top, y + 8))
    return document(left + COLUMNS * CHARACTER_WIDTH, y + 28, title, [*back, *front], VIOLATION_STYLE)
