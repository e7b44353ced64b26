"""A space-time diagram of a simulation (Lamport 1978, figure 1), as SVG: time runs to the right."""

import re
from collections.abc import Iterable

from comity.drawing.svg import Markup, circle, document, element, path, rect, text
from comity.simulator.diagrams.layout import (
    MAX_LABELLED_OPERATIONS,
    Axis,
    LabelPlacer,
    Window,
    thin_frames,
    width_of,
    window_of,
    without_repeats,
)
from comity.simulator.diagrams.recording import Frame, LeaderSpan, RecordedOperation, Recording
from comity.simulator.runtime.message_names import shortened
from comity.simulator.schedule_text import describe_case
from comity.simulator.simulation import FINAL_READER_ID
from comity.units import MILLISECOND_NS

__all__ = ["OUTCOME_LABELS", "STYLE", "Drawing", "Window", "client_name", "draw"]

WIDTH = 1200
LEFT = 92
"""The left margin of the plot in pixels."""
RIGHT = 28
"""The right margin of the plot in pixels."""
TOP = 92
"""The y coordinate at which the schedule's lines start, below the title."""
NODE_GAP = 108
NARROW_NODE_GAP = 84
"""Replaces `NODE_GAP` with more than three nodes."""
CLIENT_LANE_HEIGHT = 28
LINE_HEIGHT = 16
MAX_FRAMES = 700
MAX_OPERATIONS = 500
MAX_LABEL_LENGTH = 60
MAX_LABELLED_MESSAGES = 60
"""Maximum number of messages whose labels fit on one screen."""
EVENT_WIDTH = 22
"""Horizontal pixels per event in a wide diagram."""
LABEL_POSITIONS = (0.5, 0.65, 0.35, 0.75, 0.25, 0.58, 0.42, 0.82, 0.18, 0.1)
"""Candidate positions for a message's label, as fractions of its arrow."""
RED = "#e03131"
CRASH_EVENTS = ("crash", "crash in turn", "crash at a delicate moment", "stopped", "retreat")
CRASH_LABELS = {
    "crash in turn": "crash mid-turn",
    "crash at a delicate moment": "targeted crash",
    "refused": "failed to start",
}
"""Display labels for events. Other events are shown by their recorded names."""

TERM_COLOURS = ("#f59f00", "#37b24d", "#4263eb", "#d6336c", "#0c8599", "#9c36b5")
OUTCOME_COLOURS = {"ok": "#2f9e44", "fail": "#f08c00", "info": "#e03131", "": "#ced4da"}
OUTCOME_LABELS = {"ok": "succeeded", "fail": "rejected", "info": "outcome unknown", "": "no reply"}
STYLE = (
    ".node{font-size:14px;font-weight:600;fill:#212529}"
    ".mark{font-size:11px;font-weight:600;paint-order:stroke;stroke:#fff;stroke-width:3px}"
    ".term{font-size:11px;font-weight:600;fill:white}"
    ".m{fill:none;stroke-width:1.3;stroke-linecap:round}.heartbeat{stroke-width:1}"
    ".away{fill:#ff6b6b;fill-opacity:.2;stroke:#fa5252;stroke-dasharray:3 3}"
    ".paused{fill:#fd7e14;fill-opacity:.25;stroke:#fd7e14;stroke-width:.8}"
)
TRACEBACK_FRAMES = re.compile(r"Traceback .*\n(?: .*\n)*")
"""Matches the stack frames of a traceback, leaving the exception message."""


def draw(recording: Recording, window: Window | None = None, title: str = "") -> str:
    """Render a recording as SVG, well under 200 KB. Beyond `MAX_FRAMES`, messages are thinned, heartbeats
    first.
    """
    return Drawing(recording, window, title).svg()


def client_name(client: int) -> str:
    """Return the label of a client in diagrams."""
    return "final reader" if client == FINAL_READER_ID else f"client {client}"


class Drawing:
    """The layout and rendering of one space-time diagram.

    A diagram is either drawn to scale or as a close-up, with space for every event. Without a `window`, a run
    with few operations is a close-up. `wide`, for the interactive page, always gives a close-up, as wide as
    its messages need.
    """

    def __init__(self, recording: Recording, window: Window | None, title: str, wide: bool = False) -> None:
        case = recording.case
        self.recording, self.wide = recording, wide
        self.title = title or f"{case.mutant or case.protocol}, seed {case.seed}"
        shown = window or window_of(recording)
        self.start_ns = recording.began_ns + int(shown.start_ms * MILLISECOND_NS)
        self.end_ns = recording.began_ns + int(shown.end_ms * MILLISECOND_NS)
        self.nodes = case.nodes
        self.node_gap = NODE_GAP if self.nodes <= 3 else NARROW_NODE_GAP
        self.down_spans = _spans(recording, CRASH_EVENTS, ("boot",))
        self.paused_spans = _spans(recording, ("pause",), ("resume", "boot", *CRASH_EVENTS))
        asked = [
            each
            for each in recording.operations
            if self._is_visible(each.start_ns, _operation_end_ns(each, recording))
        ]
        if window is None and (guilty := [each for each in asked if each.violates]):
            keys, last_ns = (
                {each.key for each in guilty},
                max(_operation_end_ns(each, recording) for each in guilty),
            )
            asked = [
                each
                for each in asked
                if each.start_ns < last_ns and (len(asked) <= MAX_LABELLED_OPERATIONS or each.key in keys)
            ]
        self.operations = asked[:MAX_OPERATIONS]
        self.schedule_lines = describe_case(case)
        """The text lines that describe the case, shown below the title."""
        self.top = TOP + (len(self.schedule_lines) + 1) // 2 * LINE_HEIGHT
        self.client_lanes = sorted({each.client for each in self.operations})
        """The clients that get a lane, from top to bottom."""
        self.lanes_y = self.y(self.nodes) + 54
        self.axis_y = self.lanes_y + len(self.client_lanes) * CLIENT_LANE_HEIGHT
        self.close_up = wide or (window is None and len(asked) <= MAX_LABELLED_OPERATIONS)
        self._choose_frames()
        moments = self._axis_times()
        self.width = max(
            WIDTH, EVENT_WIDTH * len(moments) if wide and len(self.frames) > MAX_LABELLED_MESSAGES else 0
        )
        self.axis = Axis(moments, LEFT, self.width - RIGHT)
        self.placer = LabelPlacer(LEFT - 4, self.width - 6)
        self.labels: list[Markup] = []
        self._labelled_broadcasts: set[tuple[int, int, str]] = set()
        """Broadcasts already labelled, so that each gets only one label."""

    # -- selection

    def _key_times(self) -> list[int]:
        """Return the sorted times of invocations, new leaders, ends of isolations and other events."""
        recording = self.recording
        times = [each.start_ns for each in self.operations] + [
            each.start_ns for each in recording.leader_spans
        ]
        return sorted(
            [*times, *(each.end_ns for each in recording.isolations), *(each[0] for each in recording.events)]
        )

    def _choose_frames(self) -> None:
        frames = inside = [
            each for each in self.recording.frames if self._is_visible(each.sent_ns, self._arrival(each))
        ]
        if self.close_up and not self.wide and len(frames) > MAX_LABELLED_MESSAGES:
            frames = without_repeats(frames, self._key_times())
            if len(frames) > MAX_LABELLED_MESSAGES:
                frames = [frame for frame in frames if frame.kind != "heartbeat"]
        self.frames = thin_frames(frames, MAX_FRAMES, list(self.recording.colours))
        self.omitted_frames = len(inside) - len(self.frames)

    def _axis_times(self) -> set[int]:
        times = [*self._key_times(), *(each.end_ns for each in self.operations)]
        times += [time_ns for frame in self.frames for time_ns in (frame.sent_ns, self._arrival(frame))]
        return {
            self.start_ns,
            self.end_ns,
            *(each for each in times if self.close_up and self._is_visible(each, each)),
        }

    def is_lost(self, frame: Frame) -> bool:
        """Return True if the network dropped `frame`, or its target was down while it was in flight."""
        down = self.down_spans[frame.target]
        return frame.arrival_ns < 0 or any(
            start < frame.arrival_ns and frame.sent_ns < end for start, end in down
        )

    def describe(self, frame: Frame) -> str:
        """Describe a frame in one line."""
        took = "lost" if self.is_lost(frame) else f"takes {(frame.arrival_ns - frame.sent_ns) / 1e6:.1f} ms"
        words = shortened(frame.words, MAX_LABEL_LENGTH)
        return f"{words} {frame.source} to {frame.target}, {self.ms(frame.sent_ns):.1f} ms, {took}"

    # -- coordinates

    def ms(self, time_ns: int) -> float:
        """Convert virtual time to milliseconds since the workload started."""
        return (time_ns - self.recording.began_ns) / MILLISECOND_NS

    def x(self, time_ns: int) -> float:
        return self.axis.x(min(max(time_ns, self.start_ns), self.end_ns))

    def y(self, node: int) -> float:
        return self.top + 30 + (node - 1) * self.node_gap

    def _label(
        self, words: str, places: Iterable[tuple[float, float]], colour: str = "", part: str = ""
    ) -> bool:
        """Add a label at the first free position among `places`. Return False if none is free."""
        if place := self.placer.place(width_of(words), places):
            self.labels.append(
                text(*place, words, "mark", "middle", style=colour and f"fill:{colour}", data_part=part)
            )
        return place is not None

    def _label_event(self, x: float, y: float, words: str, colour: str) -> None:
        self._label(words, [(x, y + 23), (x, y - 15), (x, y + 37)], colour)

    def _element_id(self, letter: str, number: int) -> str:
        """Return the ID by which the interactive page refers to an element, or "" in a plain diagram."""
        return f"{letter}{number}" if self.wide else ""

    def _is_visible(self, start_ns: int, end_ns: int) -> bool:
        return start_ns <= self.end_ns and end_ns >= self.start_ns

    def _arrival(self, frame: Frame) -> int:
        """Return the frame's arrival time, or an estimate if it was lost."""
        if frame.arrival_ns >= 0:
            return frame.arrival_ns
        settings = self.recording.case.settings
        return frame.sent_ns + (settings.latency_us + (0 if settings.steady else settings.jitter_us)) * 1000

    # -- parts

    def svg(self) -> str:
        """Render the diagram. Its most important labels are placed first."""
        above = [*self._leader_spans(), *self._clients(), *self._event_marks()]
        below = [*self._header(), *self._axis(), *self._node_timelines(), *self._messages()]
        legend, height = self._legend()
        return document(self.width, height, self.title, [*below, *above, *self.labels, *legend], STYLE)

    def _header(self) -> Iterable[Markup]:
        yield text(24, 36, self.title, "title")
        violation = self.recording.result.violation
        words = f"{self.ms(self.start_ns):.0f} to {self.ms(self.end_ns):.0f} ms of virtual time"
        words += f"{', not to scale' * self.close_up}, {len(self.frames)} messages"
        if self.omitted_frames:
            words += f" ({self.omitted_frames} more omitted, mostly retries and heartbeats)"
        yield text(24, 56, words, "small")
        for number, line in enumerate(self.schedule_lines):
            column, row = divmod(number, (len(self.schedule_lines) + 1) // 2)
            yield text(
                24 + column * 580, TOP + 2 + row * LINE_HEIGHT, shortened(line, 99), style="font-size:11px"
            )
        if violation is None:
            return
        detail = " ".join(TRACEBACK_FRAMES.sub("", violation.detail).split())
        if guilty := [
            f"{each.words} → {each.answer}" for each in self.operations if each.violates and each.answer
        ]:
            detail = f"no valid order of the operations explains {', '.join(guilty)}"
        yield text(24, 75, shortened(f"{violation.kind}: {detail}", 165), "mark", style=f"fill:{RED}")
        at = min((violation.time_ms + 1) * MILLISECOND_NS, self.recording.end_ns)
        if self._is_visible(at, at):
            line = f"M{self.x(at):.1f} {self.top}V{self.axis_y}"
            yield path(line, violation.kind, stroke=RED, stroke_width=1.5, stroke_dasharray="5 4")

    def _axis(self) -> Iterable[Markup]:
        step = int(_tick_interval_ms((self.end_ns - self.start_ns) / MILLISECOND_NS) * MILLISECOND_NS)
        ticks = list(
            range(self.start_ns + (self.recording.began_ns - self.start_ns) % step, self.end_ns + 1, step)
        )
        if self.close_up:
            ticks = [
                each for each in self._key_times() if self._is_visible(each, each)
            ] + self.axis.event_times_ns[1:-1]
        lines, room = [], LabelPlacer(0, self.width + 100)
        for at in ticks:
            if place := room.place(56, [(self.x(at), self.axis_y + 16)]):
                lines.append(f"M{self.x(at):.1f} {self.top}V{self.axis_y}")
                yield text(*place, f"{round(self.ms(at), 1):g}", "small", "middle")
        yield path("".join(lines), stroke="#f1f3f5")
        yield path(f"M{LEFT} {self.axis_y}H{self.width - RIGHT}", stroke="#ced4da")
        yield text(24, self.axis_y + 16, "ms", "small")

    def _node_timelines(self) -> Iterable[Markup]:
        for node in range(1, self.nodes + 1):
            y = self.y(node)
            yield text(24, y + 5, f"node {node}", "node")
            solid, dashed = [], []
            at = self.start_ns
            for start, end in [*self.down_spans[node], (self.end_ns, self.end_ns)]:
                if end < self.start_ns or start > self.end_ns:
                    continue
                if start > at:
                    solid.append(f"M{self.x(at):.1f} {y}H{self.x(start):.1f}")
                dashed.append(f"M{self.x(start):.1f} {y}H{self.x(end):.1f}")
                at = max(at, end)
            yield path("".join(solid), stroke="#495057", stroke_width=2)
            yield path("".join(dashed), stroke="#ced4da", stroke_width=2, stroke_dasharray="2 5")
            for absence in self.recording.isolations:
                end = absence.end_ns if absence.end_ns >= 0 else self.recording.end_ns
                if absence.node == node and self._is_visible(absence.start_ns, end):
                    x, width = self._span(absence.start_ns, end)
                    colours: dict[str, str | float] = {
                        "fill": "#ff6b6b",
                        "fill_opacity": 0.2,
                        "stroke": "#fa5252",
                    }
                    yield rect(x, y - 11, width, 22, "partitioned", rx=4, stroke_dasharray="3 3", **colours)
                    if width > 60:
                        self._label_event(x + width / 2, y, "partitioned", "#e03131")
            for start, end in self.paused_spans[node]:
                if self._is_visible(start, end):
                    x, width = self._span(start, end)
                    colours = {
                        "fill": "#fd7e14",
                        "fill_opacity": 0.25,
                        "stroke": "#fd7e14",
                    }
                    yield rect(x, y - 8, width, 16, "paused", rx=3, stroke_width=0.8, **colours)

    def _span(self, start_ns: int, end_ns: int) -> tuple[float, float]:
        """Return the x coordinate and width of a time interval."""
        return self.x(start_ns), max(2.0, self.x(end_ns) - self.x(start_ns))

    def _messages(self) -> Iterable[Markup]:
        layers = []
        for kind, colour in self.recording.colours.items():
            frames = [
                self._message(each, self._element_id("m", at))
                for at, each in enumerate(self.frames)
                if each.kind == kind
            ]
            if frames:
                layers.append(
                    element("g", *frames, class_="m heartbeat" if kind == "heartbeat" else "m", stroke=colour)
                )
        return reversed(layers)

    def _message(self, frame: Frame, part: str) -> Markup:
        """Draw a frame's arrow. `part` is its element ID on the interactive page."""
        x1, y1 = self.axis.x(frame.sent_ns), self.y(frame.source)
        x2, y2 = self.axis.x(self._arrival(frame)), self.y(frame.target)
        if self.close_up:
            x1, x2 = max(x1, LEFT - 100), min(x2, self.width + 100)
        if frame.arrival_ns < 0:
            share = 1 - 0.4 / max(1, abs(frame.target - frame.source))
            x2, y2 = x1 + share * (x2 - x1), y1 + share * (y2 - y1)
        x1, y1, x2, y2, cut = _clip(x1, y1, x2, y2, LEFT, self.width - RIGHT)
        sending = frame.source, frame.sent_ns, frame.words
        if self.wide or (
            len(self.frames) <= MAX_LABELLED_MESSAGES * (1 + self.close_up)
            and sending not in self._labelled_broadcasts
        ):
            along = [(x1 + share * (x2 - x1), y1 + share * (y2 - y1)) for share in LABEL_POSITIONS]
            free = [(x, y + 4) for x, y in along if 13 < (y - self.y(1)) % self.node_gap < self.node_gap - 13]
            if self._label(shortened(frame.words, 28), free, self.recording.colours[frame.kind], part):
                self._labelled_broadcasts.add(sending)
        length = ((x2 - x1) ** 2 + (y2 - y1) ** 2) ** 0.5 or 1.0
        ux, uy = (x2 - x1) / length, (y2 - y1) / length
        line = f"M{x1:.1f} {y1:.1f}L{x2:.1f} {y2:.1f}"
        head = ""
        if self.is_lost(frame):
            head = f"M{x2 - 3.5:.1f} {y2 - 3.5:.1f}l7 7m0-7l-7 7"
        elif not cut:
            bx, by = x2 - 7 * ux, y2 - 7 * uy
            head = (
                f"M{bx - 3 * uy:.1f} {by + 3 * ux:.1f}L{x2:.1f} {y2:.1f}L{bx + 3 * uy:.1f} {by - 3 * ux:.1f}"
            )
        return path(line + head, self.describe(frame), data_part=part)

    def _leader_spans(self) -> Iterable[Markup]:
        for reign in self.recording.leader_spans:
            end = reign.end_ns if reign.end_ns >= 0 else self.end_ns
            if self._is_visible(reign.start_ns, end):
                yield from self._leader_span(reign, end)

    def _leader_span(self, reign: LeaderSpan, end: int) -> Iterable[Markup]:
        colour = TERM_COLOURS[reign.term % len(TERM_COLOURS)]
        (x, width), y = self._span(reign.start_ns, end), self.y(reign.node)
        words = reign.words or f"leads term {reign.term}"
        yield rect(x, y - 4, width, 8, f"node {reign.node} {words}", rx=4, fill=colour)
        wide = width_of(words) + 6
        if place := self.placer.place(
            wide, [(x + wide / 2, y + 24 if self.close_up and reign.node == self.nodes else y - 14)]
        ):
            yield rect(place[0] - wide / 2, place[1] - 11, wide, 15, rx=3, fill=colour)
            yield text(*place, words, "term", "middle")

    def _event_marks(self) -> Iterable[Markup]:
        for time_ns, node, what in self.recording.events:
            if not (1 <= node <= self.nodes and self._is_visible(time_ns, time_ns)):
                continue
            x, y, when = self.x(time_ns), self.y(node), f"{self.ms(time_ns):.1f} ms"
            if what in (*CRASH_EVENTS, "refused"):
                cross, name = f"M{x - 6:.1f} {y - 6}l12 12m0-12l-12 12", CRASH_LABELS.get(what, what)
                yield path(cross, f"{name}, {when}", stroke="#e03131", stroke_width=3, stroke_linecap="round")
                self._label_event(x, y, name, "#e03131")
            elif what == "boot" and time_ns > 0:
                yield circle(x, y, 6, f"starts, {when}", fill="#fff", stroke="#2f9e44", stroke_width=2.5)
                self._label_event(x, y, "restart", "#2f9e44")
            elif what == "pause":
                self._label_event(x, y, "pause", "#d9480f")
            elif what.startswith("fault ") and what[6:] not in FAULTS_WITH_MARKS:
                yield path(f"M{x:.1f} {y - 12}v24", stroke="#d9480f", stroke_width=2)
                self._label_event(x, y, what[6:], "#d9480f")

    def _clients(self) -> Iterable[Markup]:
        for position, client in enumerate(self.client_lanes):
            y = self.lanes_y + position * CLIENT_LANE_HEIGHT
            yield text(20 if client == FINAL_READER_ID else 24, y + 4, client_name(client))
            yield path(f"M{LEFT} {y}H{self.width - RIGHT}", stroke="#f1f3f5")
            own = [
                (each, self._element_id("o", at))
                for at, each in enumerate(self.operations)
                if each.client == client
            ]
            for each, part in own:
                yield from self._operation(each, y, part)
            for each, part in sorted(own, key=lambda pair: not pair[0].violates):
                if each.violates or self.wide or len(self.operations) <= MAX_LABELLED_OPERATIONS:
                    self._label_operation(each, y, part)

    def _operation(self, each: RecordedOperation, y: float, part: str) -> Iterable[Markup]:
        x, width = self._span(each.start_ns, _operation_end_ns(each, self.recording))
        words = f"{each.words} at node {each.node}: {OUTCOME_LABELS[each.outcome]}"
        words += f", from {self.ms(each.start_ns):.1f} ms"
        colour = OUTCOME_COLOURS[each.outcome]
        yield rect(x, y - 4, max(3.0, width), 8, words, rx=2, fill=colour, fill_opacity=0.85, data_part=part)
        if each.violates:
            yield rect(
                x - 2, y - 6, width + 4, 12, rx=3, fill="none", stroke=RED, stroke_width=2, data_part=part
            )
        if self.close_up and 1 <= each.node <= self.nodes:
            for at in (each.start_ns, each.end_ns):
                if self._is_visible(at, at):
                    line = f"M{self.x(at):.1f} {y - 4}V{self.y(each.node)}"
                    yield path(line, stroke="#adb5bd", stroke_dasharray="2 3", data_part=part)
                    yield circle(self.x(at), self.y(each.node), 3.5, fill="#495057", data_part=part)

    def _label_operation(self, each: RecordedOperation, y: float, part: str) -> None:
        x, width = self._span(each.start_ns, _operation_end_ns(each, self.recording))
        answer = "in progress" if each.end_ns > self.end_ns else each.answer or OUTCOME_LABELS[each.outcome]
        words = shortened(f"{each.words} → {answer}", MAX_LABEL_LENGTH)
        half = width_of(words) / 2
        places = [(middle, y - 10) for middle in (x + width / 2, x + half, x + width - half)]
        self._label(words, [*places, (x - half - 4, y + 5)], RED if each.violates else "", part)

    def _legend(self) -> tuple[list[Markup], float]:
        """Return the legend's elements and the total height of the diagram."""
        signs = [
            (kind, path("M0 0h20m-6-3.5l6 3.5l-6 3.5", class_="m", stroke=colour))
            for kind, colour in self.recording.colours.items()
            if any(frame.kind == kind for frame in self.frames)
        ]
        if any(map(self.is_lost, self.frames)):
            signs.append(("lost", path("M0 0h16m-3.5-3.5l7 7m0-7l-7 7", class_="m", stroke="#868e96")))
        for outcome, colour in OUTCOME_COLOURS.items():
            if any(each.outcome == outcome for each in self.operations):
                signs.append((OUTCOME_LABELS[outcome], rect(2, -4, 18, 8, rx=2, fill=colour)))
        parts, x, y = [], 24.0, self.axis_y + 40
        for words, sign in signs:
            if x + 40 + width_of(words) > WIDTH:
                x, y = 24.0, y + 20
            parts += [element("g", sign, transform=f"translate({x:.0f} {y})"), text(x + 26, y + 4, words)]
            x += 44 + width_of(words)
        return parts, y + 20


FAULTS_WITH_MARKS = frozenset(
    {"crash", "crash-in-turn", "crash-leader", "crash-all", "restart", "pause", "rot"}
    | {"isolate", "isolate-leader", "crash-voters", "restore"}
)
"""Faults that need no marker of their own, because their effect is drawn."""


def _operation_end_ns(each: RecordedOperation, recording: Recording) -> int:
    return each.end_ns if each.end_ns >= 0 else recording.end_ns


def _spans(
    recording: Recording, begins: tuple[str, ...], ends: tuple[str, ...]
) -> dict[int, list[tuple[int, int]]]:
    """Return each node's intervals from an event in `begins` to the next event in `ends`."""
    spans: dict[int, list[tuple[int, int]]] = {node: [] for node in range(1, recording.case.nodes + 1)}
    since: dict[int, int] = {}
    for time_ns, node, what in recording.events:
        if what in ends and node in since:
            spans[node].append((since.pop(node), time_ns))
        if what in begins:
            since.setdefault(node, time_ns)
    for node, start in since.items():
        spans[node].append((start, recording.end_ns))
    return spans


def _tick_interval_ms(span_ms: float) -> float:
    """Return a round interval between axis ticks, in milliseconds."""
    step = 0.1
    for step in (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000, 60_000):
        if span_ms / step <= 14:
            break
    return step


def _clip(
    x1: float, y1: float, x2: float, y2: float, left: float, right: float
) -> tuple[float, float, float, float, bool]:
    """Clip a line to the x range [left, right]. Return its endpoints and whether its end was cut off."""
    slope = (y2 - y1) / (x2 - x1) if x2 != x1 else 0.0
    if x1 < left:
        x1, y1 = left, y1 + slope * (left - x1)
    cut = x2 > right
    if cut:
        x2, y2 = right, y2 + slope * (right - x2)
    return x1, y1, x2, y2, cut
