"""Renders a laid-out history as SVG."""

import itertools
import json
import textwrap
from collections.abc import Iterator, Sequence

from comity.checkers.history import Operation, Outcome, thaw
from comity.checkers.report.picture.arrows import (
    ARROW_LABEL_HEIGHT,
    Arrow,
    RoutedArrow,
    arrow_label_width,
    route,
)
from comity.checkers.report.picture.labels import PADDING, READS, name_of, shortened, width_of
from comity.checkers.report.picture.layout import (
    LINE_HEIGHT,
    MARGIN,
    MAX_FAULT_LABEL_CHARACTERS,
    MIN_WIDTH,
    NO_REPLY_LABEL,
    Bar,
    Layout,
    is_open_ended,
)
from comity.checkers.report.picture.selection import Selection
from comity.checkers.report.picture.style import DARK, STYLE
from comity.checkers.verdict import Edge
from comity.drawing.svg import Markup, circle, document, element, path, rect, text

ASSUMPTION_LINE_CHARACTERS = 85
HEADER_TOP = 64.0
PILL_ROW_HEIGHT = 30.0
"""The height of one row of the rounded labels (pills) in the header."""

EDGE_CAPTIONS = {
    "ww": "B overwrites A",
    "wr": "B reads what A wrote",
    "rw": "B overwrites what A read",
    "reads-from": "B reads what A wrote",
    "session": "one process ran A, then B",
    "real-time": "A ended before B began",
}
"""The legend text for each kind of edge from A to B."""


def draw(shown: Selection, assumptions: Sequence[str] = ()) -> str:
    """Return the complete SVG document."""
    return _Drawing(shown).svg(assumptions)


class _Drawing:
    """The SVG rendering of one selection of operations: header, lanes, bars, arrows and legend."""

    def __init__(self, shown: Selection) -> None:
        self.selection = shown
        self.pills = self._pill_rows()
        """The rounded labels of the header, as rows of (text, colour, x, width)."""
        self.layout = Layout(shown, self._header_width(), HEADER_TOP + self._header_height())
        self.bars = self.layout.bars
        self.width = self.layout.width

    def svg(self, assumptions: Sequence[str]) -> str:
        ways = self._route_arrows()
        legend, height = self._legend(max([self.layout.bottom, *(way.label_box.bottom for way in ways)]) + 34)
        parts = [
            text(MARGIN, 38, self.selection.title, "title"),
            *self._header(),
            *self._lanes(),
            # Draw arrows under the bars, so that they never strike through a bar's label.
            *(path(way.path, class_="halo") for way in ways),
            *(path(way.path, class_="arrow") for way in ways),
            *(path(way.head, class_="head") for way in ways),
            *(self._bar(bar) for bar in self.bars.values()),
            *self._badges(),
            *(
                part
                for way in ways
                for part in _arrow_label(way.label_box.left, way.label_box.top, way.arrow.label)
            ),
            *legend,
        ]
        for assumption in assumptions:
            for line in textwrap.wrap(assumption, ASSUMPTION_LINE_CHARACTERS, break_on_hyphens=False):
                parts.append(text(MARGIN, height, line, "dim"))
                height += LINE_HEIGHT
        return document(self.width, height, self.selection.title, parts, STYLE, DARK)

    def _pill_rows(self) -> list[list[tuple[str, str, float, float]]]:
        """Wrap the header badges into rows of (text, colour, x, width). An entry without a colour is a
        caption; it starts a new row unless the coloured badges after it fit too.
        """
        rows: list[list[tuple[str, str, float, float]]] = [[]]
        x = MARGIN
        pills = self.selection.pills()
        for place, (label, colour) in enumerate(pills):
            wide = width_of(label, bold=True) + 22 if colour else width_of(label)
            needed = wide
            if not colour:
                for other, other_colour in itertools.takewhile(lambda pill: pill[1], pills[place + 1 :]):
                    needed += width_of(other, bold=True) + 30 if other_colour else 0
                x += 14 if rows[-1] else 0
            if x + needed > MIN_WIDTH - MARGIN and rows[-1]:
                rows.append([])
                x = MARGIN
            rows[-1].append((label, colour, x, wide))
            x += wide + 8
        return rows

    def _header_height(self) -> float:
        return PILL_ROW_HEIGHT * len(self.pills) + (20 if self.selection.omission_note() else 0)

    def _header_width(self) -> float:
        widest = max((x + wide + MARGIN for row in self.pills for _, _, x, wide in row), default=0.0)
        return max(widest, 1.4 * width_of(self.selection.title, bold=True) + 2 * MARGIN)

    def _header(self) -> Iterator[Markup]:
        y = HEADER_TOP
        for row in self.pills:
            for label, colour, x, wide in row:
                if colour:
                    yield rect(x, y - 9, wide, 22, rx=11, class_=colour)
                    yield text(x + wide / 2, y + 6.5, label, f"{colour}word", "middle")
                else:
                    yield text(x, y + 6.5, label, "dim")
            y += PILL_ROW_HEIGHT
        if self.selection.omission_note():
            yield text(MARGIN, y + 4, self.selection.omission_note(), "dim")

    def _lanes(self) -> Iterator[Markup]:
        right = self.width - MARGIN
        for name, y in self.layout.lane_labels:
            yield path(f"M{self.layout.left:.1f} {y:.1f}H{right:.1f}", class_="lane")
            if name:
                yield text(MARGIN, y + 4.5, name, "name")
        for x in self.layout.omission_x:
            line = f"M{x:.1f} {self.layout.top + 4:.1f}V{self.layout.bottom + 6:.1f}"
            yield path(line, class_="break")
        if not self.layout.fault_x:
            return
        y = HEADER_TOP + self._header_height() + 10
        yield text(MARGIN, y + 4, "faults", "name")
        for x, event in self.layout.fault_x:
            yield path(f"M{x:.1f} {y - 8:.1f}V{self.layout.bottom + 6:.1f}", class_="fault")
            yield text(x + 5, y + 4, shortened(event.f, MAX_FAULT_LABEL_CHARACTERS), "faultword")

    def _bar(self, bar: Bar) -> Markup:
        box, o = bar.box, bar.operation
        classes = " ".join(
            filter(None, (bar.css_class, o.outcome.value if o.outcome is not Outcome.OK else ""))
        )
        middle, anchor = (box.left + box.right) / 2, "middle"
        first = (box.top + box.bottom) / 2 + 4.5 - LINE_HEIGHT * (len(bar.lines) - 1) / 2
        if is_open_ended(o):
            middle, anchor = box.left + PADDING, ""
            outline = (
                f"M{box.right:.1f} {box.top:.1f}H{box.left + 7:.1f}q-7 0 -7 7"
                f"V{box.bottom - 7:.1f}q0 7 7 7H{box.right:.1f}"
            )
            parts = [path(outline, class_="bar")]
        else:
            size = box.right - box.left, box.bottom - box.top
            parts = [rect(box.left, box.top, *size, rx=7, class_="bar")]
        if bar.timeout_x is not None:
            parts += [
                path(f"M{bar.timeout_x:.1f} {box.top + 5:.1f}V{box.bottom - 5:.1f}", class_="gaveup"),
                text(bar.timeout_x + 7, (box.top + box.bottom) / 2 + 4, NO_REPLY_LABEL, "dim"),
            ]
        parts += [
            text(middle, first + LINE_HEIGHT * number, line, "label", anchor)
            for number, line in enumerate(bar.lines)
        ]
        return element("g", *parts, element("title", _tooltip(o)), class_=classes)

    def _badges(self) -> Iterator[Markup]:
        """Draw the number of each linearized operation, and a cross on each that cannot be ordered."""
        points = self._linearization_points()
        for index, number in self.selection.order.items():
            if index not in points:
                continue
            x, y = points[index], self.bars[index].box.top - 1
            yield from _badge(x, y, number)
        for index in self.selection.stuck:
            if index in self.bars:
                box = self.bars[index].box
                yield from _cross((box.left + box.right) / 2, box.top - 1)

    def _linearization_points(self) -> dict[int, float]:
        """Return the x coordinate of each linearization point, by operation index.

        Each point is about midway between its earliest and latest feasible position, and x never decreases
        along the order.
        """
        drawn = [self.bars[index].box for index in self.selection.order if index in self.bars]
        earliest, latest = [], []
        at = 0.0
        for box in drawn:
            at = max(at, box.left + 11)
            earliest.append(at)
        at = self.width
        for box in reversed(drawn):
            at = min(at, box.right - 11)
            latest.append(at)
        latest.reverse()
        x, points = 0.0, {}
        for index, low, high in zip(
            (i for i in self.selection.order if i in self.bars), earliest, latest, strict=True
        ):
            # Keep some distance from the previous point if there is room.
            x = max(min(max((low + high) / 2, x + 18), high), x)
            points[index] = x
        return points

    def _route_arrows(self) -> list[RoutedArrow]:
        """Route the arrows of the dependency cycle."""
        wanted = [
            Arrow(edge.source.index, edge.target.index, _kind_of(edge))
            for edge in self.selection.cycle
            if edge.source.index in self.bars and edge.target.index in self.bars
        ]
        boxes = {index: bar.box for index, bar in self.bars.items()}
        return route(list(dict.fromkeys(wanted)), boxes)

    def _legend(self, y: float) -> tuple[list[Markup], float]:
        """Return the legend for the symbols in use, and the total height of the picture."""
        parts: list[Markup] = []
        right = self.width - MARGIN
        parts += [
            path(f"M{right - 40:.1f} {y:.1f}H{right:.1f}m-5 -4l5 4l-5 4", class_="axis"),
            text(right - 46, y + 4, "time", "dim", "end"),
        ]
        x, room = MARGIN, right - 90
        for sign, label, indent in self._legend_entries():
            wide = indent + width_of(label)
            if x > MARGIN and x + wide > room:
                x, y, room = MARGIN, y + 26, right
            meaning = text(indent, 4, label, "dim")
            parts.append(element("g", *sign, meaning, transform=f"translate({x:.1f} {y:.1f})"))
            x += wide + 22
        return parts, y + 26

    def _legend_entries(self) -> Iterator[tuple[list[Markup], str, float]]:
        """Yield (symbol, caption, caption offset) for each legend entry."""
        order, violation = self.selection.order, self.selection.violation
        if order:
            label = "longest valid order" if violation else "a valid order"
            yield _badge(8.5, 0, 1), label, 24
        if self.selection.stuck & self.bars.keys():
            label = "cannot be ordered" if order else "impossible response"
            yield _cross(8.5, 0), label, 24
        if any(is_open_ended(bar.operation) for bar in self.bars.values()):
            sign = path("M24 -7H5q-5 0 -5 5V2q0 5 5 5H24", class_="bar")
            yield [element("g", sign, class_="info")], "outcome unknown", 32
        if any(bar.operation.outcome is Outcome.FAIL for bar in self.bars.values()):
            sign = rect(0, -7, 24, 14, rx=5, class_="bar")
            yield [element("g", sign, class_="fail")], "failed (no effect)", 32
        if self.layout.omission_x:
            yield [path("M6 -9V9", class_="break")], "operations omitted", 16
        if self.selection.cycle:
            arrow = [path("M0 0H19", class_="arrow"), path("M26 0l-9 -4.5v9z", class_="head")]
            yield arrow, "A → B: A must precede B", 34
        for kind in dict.fromkeys(map(_kind_of, self.selection.cycle)):
            yield (
                _arrow_label(0, -9, kind),
                EDGE_CAPTIONS.get(kind, "A comes first"),
                arrow_label_width(kind) + 8,
            )


def _badge(x: float, y: float, number: int) -> list[Markup]:
    """Draw an operation's number in the linearization."""
    half = max(8.5, 5 + 3.4 * len(str(number)))
    ground = rect(x - half, y - 8.5, 2 * half, 17, rx=8.5, class_="badge")
    return [ground, text(x, y + 4, str(number), "number")]


def _cross(x: float, y: float) -> list[Markup]:
    """Draw the cross that marks an operation which cannot be ordered."""
    tick = path(f"M{x - 3:.1f} {y - 3:.1f}l6 6m0 -6l-6 6", class_="tick")
    return [circle(x, y, 8.5, class_="cross"), tick]


def _arrow_label(left: float, top: float, label: str) -> list[Markup]:
    """Draw the label of an arrow."""
    wide = arrow_label_width(label)
    ground = rect(left, top, wide, ARROW_LABEL_HEIGHT, rx=9, class_="chip")
    return [ground, text(left + wide / 2, top + 13, label, "kind")]


def _kind_of(edge: Edge) -> str:
    """Return an edge's label. Program order is called session, and constraints derived from reads get the
    dependency names rw and ww.
    """
    if edge.kind == "process":
        return "session"
    if edge.kind == "initial":
        return "rw"
    if edge.kind == "derived":
        return "rw" if edge.source.f in READS else "ww"
    return edge.kind


def _tooltip(o: Operation) -> str:
    """Return the tooltip text of an operation."""
    result_text = "" if o.outcome is not Outcome.OK else f" → {json.dumps(thaw(o.result), default=str)}"
    end = "" if o.completed is None else f" to {o.completed}"
    arguments = json.dumps([thaw(o.key), thaw(o.value)], default=str)
    description = (
        f"#{o.index} {name_of(o.process)}: {o.f} {arguments}{result_text}, "
        f"{o.outcome.value}, event {o.invoked}{end}"
    )
    return shortened(description, 400)
