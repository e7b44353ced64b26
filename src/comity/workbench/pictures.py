"""The SVG plots of a run: latency over time with faults, and a message diagram around one operation."""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from math import ceil, log10

from comity.checkers import Operation, Outcome
from comity.drawing import svg
from comity.drawing.lanes import GREY, RED, vertical_lane
from comity.workbench.messages import Message, NodeError, canonical, printable
from comity.workbench.result import Result
from comity.workbench.settings import FAULTS
from comity.workbench.workloads.base import node_of

WIDTH, LEFT, TOP, HEIGHT, ROW = 1100, 84, 60, 180, 19
"""In pixels: the image's width, the plot's left and top margins and height, and a message row's height."""
MAX_POINTS = 1500
"""Maximum number of points plotted per outcome."""
MAX_MESSAGES = 20
"""Maximum number of messages in a diagram, apart from the operation's reply."""
GREEN, AMBER, BLUE = "#2f9e44", "#f08c00", "#4c6ef5"
OUTCOMES = {
    Outcome.OK: ("succeeded", GREEN),
    Outcome.FAIL: ("failed", BLUE),
    Outcome.INFO: ("unknown", AMBER),
}


def latencies(result: Result, witness: Sequence[Operation]) -> str:
    """Plot latency over time, with a band for each fault and a circle around each `witness` operation (one
    that demonstrates a violation).
    """
    seconds = max(result.figures["seconds"], 0.01)
    decades = ceil(log10(result.settings.timeout_seconds * 1e4))

    def x(time_ns: float | None) -> float:
        """Return the horizontal position of a time."""
        return LEFT + (WIDTH - LEFT - 30) * min(1, (time_ns or 0) / 1e9 / seconds)

    def y(took_ns: float) -> float:
        """Return the vertical position of a latency, on a logarithmic scale that starts at 0.1 ms."""
        return TOP + HEIGHT * (1 - min(1, log10(max(1, took_ns / 1e5)) / decades))

    def place(each: Operation) -> tuple[float, float]:
        """Return an operation's point. One that never completed lasts until the end of the run."""
        return x(each.invoked_ns), y((each.completed_ns or seconds * 1e9) - (each.invoked_ns or 0))

    title = "Request latency"
    parts = [svg.text(20, 28, title, "head")]
    for event, after in pairwise([*(event for _, event in result.history.faults), None]):
        if event and event.f in FAULTS:
            left, label = x(event.time), f"{event.f}: {event.value}"
            width = x(after.time if after else seconds * 1e9) - left
            parts.append(svg.rect(left, TOP, width, HEIGHT, label, fill=RED, fill_opacity=0.09))
            fitting = next((each for each in (label, event.f) if 6 * len(each) < 1.4 * width), "")
            parts.append(svg.text(left + width / 2, TOP - 6, fitting, "small", "middle"))
    for decade in range(decades + 1):
        level = y(10 ** (decade + 5))
        parts.append(svg.path(f"M{LEFT} {level:.0f}H{WIDTH - 30}", stroke="#dee2e6"))
        parts.append(svg.text(LEFT - 8, level + 4, f"{10 ** (decade - 1):g} ms", "small", "end"))
    step = min(each for k in range(-3, 4) for each in (10**k, 2 * 10**k, 5 * 10**k) if seconds / each < 13)
    parts += [
        svg.text(x(mark * step * 1e9), TOP + HEIGHT + 22, f"{mark * step:g} s", "small", "middle")
        for mark in range(int(seconds / step) + 1)
    ]
    for column, (outcome, (label, colour)) in enumerate(OUTCOMES.items()):
        those = [each for each in result.history.operations if each.outcome is outcome]
        parts += [
            svg.circle(*place(each), 2.2, f"{each.process}: {each.f}", fill=colour, opacity=0.7)
            for each in those[:: len(those) // MAX_POINTS + 1]
        ]
        parts += [svg.circle(670 + 100 * column, 24, 4, fill=colour), svg.text(680 + 100 * column, 28, label)]
    if witness:
        parts.append(svg.text(982, 28, "shown below"))
        parts += [
            svg.circle(*at, 6, fill="none", stroke=RED, stroke_width=2)
            for at in [(970, 24), *map(place, witness)]
        ]
    return svg.document(WIDTH, TOP + HEIGHT + 38, title, parts)


def message_diagram(result: Result, operation: Operation | None) -> str:
    """Draw the messages from the start of `operation`, or the last ones if it is None. Return "" if there are
    none.
    """
    title, shown = "Last recorded messages", result.messages[-MAX_MESSAGES:]
    if operation:
        title = f"Messages starting at the {operation.f} request of {operation.process}"
        shown = _messages_around(result.messages, operation)
    if not shown:
        return ""
    ends = {_lane(end) for message in shown for end in (message.sender, message.receiver)}
    names = sorted(ends, key=lambda name: (name != "clients", "-" in name, len(name), name))
    lanes = {name: 115 + 380 * place // max(1, len(names) - 1) for place, name in enumerate(names)}
    bottom = TOP + ROW * len(shown) + 10
    parts = [svg.text(20, 28, title, "head")]
    for name, x in lanes.items():
        parts += [
            svg.text(x, TOP - 4, name, "", "middle"),
            vertical_lane(x, TOP + 4, bottom),
        ]
    for row, message in enumerate(shown, 1):
        y, begin, end = TOP + ROW * row, lanes[_lane(message.sender)], lanes[_lane(message.receiver)]
        back = -7 if end >= begin else 7
        arrow = f"M{begin} {y}H{end}l{back} -4m0 8L{end} {y}"
        colour = BLUE if operation and _client(operation) in (message.sender, message.receiver) else GREY
        if message.dropped:
            arrow, colour = f"M{begin} {y}H{end + 2 * back}m-4 -4l8 8m0 -8l-8 8", RED
        row_parts = (
            svg.element("title", printable(message.line, 2000)),
            svg.text(85, y + 4, f"{message.sent_ns / 1e9:.4f} s", "small", "end"),
            svg.path(arrow, stroke=colour, fill="none", stroke_width=1.5),
            svg.text(525, y + 4, printable(_label(message).encode(), 78)),
        )
        parts.append(svg.element("g", *row_parts))
    return svg.document(WIDTH, bottom + 14, title, parts)


def _messages_around(messages: list[Message], operation: Operation) -> list[Message]:
    """Return the first messages to and from the operation's node after its invocation, plus its reply."""
    first = bisect_left(messages, operation.invoked_ns or 0, key=lambda message: message.sent_ns)
    node, client = node_of(operation), _client(operation)
    near = [
        each for each in messages[first:] if node in (each.sender, each.receiver) or each.receiver == client
    ]
    late = (each for each in near[MAX_MESSAGES:] if each.sent_ns <= (operation.completed_ns or 0))
    return near[:MAX_MESSAGES] + [each for each in late if each.receiver == client][-1:]


def _client(operation: Operation) -> str:
    """Return the name of an operation's client, from a process name of the form `node/client[.count]`."""
    return str(operation.process).partition("/")[2].partition(".")[0]


def _lane(name: str) -> str:
    """Return the diagram's lane for an address. All clients share one lane."""
    return "clients" if name.startswith("c") else name


def _label(message: Message) -> str:
    parts = [f"({message.dropped})"] if message.dropped else []
    parts += [f"{end}:" for end in (message.sender, message.receiver) if _lane(end) == "clients"]
    with suppress(NodeError, RecursionError):
        body = message.parse().body
        parts.append(str(body.pop("type", "")))
        parts += [
            f"{name}={canonical(value).decode()}"
            for name, value in body.items()
            if name not in ("msg_id", "in_reply_to")
        ]
    return " ".join(parts)
