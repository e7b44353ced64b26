"""Computes the coordinates of a timeline picture.

Each event is placed to the right of all earlier ones, and each bar is at least as wide as its label, so
labels never overflow and bars in a row never overlap.
"""

import itertools

import msgspec

from comity.checkers.history import Event, Operation, Outcome, Process
from comity.checkers.report.picture.arrows import Box
from comity.checkers.report.picture.labels import bar_width, label_of, name_of, shortened, width_of
from comity.checkers.report.picture.selection import Selection

MAX_FAULT_LABEL_CHARACTERS = 24
MAX_PERMUTED_LANES = 5
"""Maximum number of processes in a cycle for which all lane orders are tried."""
NO_REPLY_LABEL = "no reply"
MAX_EVENT_GAP = 8
"""A break line is drawn where the indices of two adjacent drawn events differ by more than this."""

MIN_WIDTH = 720.0
MAX_UNWRAPPED_WIDTH = 900.0
"""If the picture would be wider than this, labels are wrapped."""
MARGIN = 24.0
MIN_EVENT_SPACING = 24.0
"""Minimum horizontal distance between two events, in pixels."""
BAR_HEIGHT = 30.0
LINE_HEIGHT = 17.0
ROW_GAP = 24.0
ROW_GAP_WITH_ARROWS = 56.0


class Bar(msgspec.Struct):
    """An operation with its label and position."""

    operation: Operation
    lines: list[str]
    box: Box
    timeout_x: float | None
    """The x coordinate of an indeterminate operation's completion event (the client giving up), if it has
    one.
    """
    css_class: str


class Layout:
    """The positions of the bars, lane labels and fault markers below the header.

    `left` is where the lanes start, `width` is the total width, and `bottom` is the end of the last lane.
    """

    def __init__(self, shown: Selection, header_width: float, header_bottom: float) -> None:
        self.selection = shown
        self.min_width = max(MIN_WIDTH, header_width)
        self.top = header_bottom
        self.bars: dict[int, Bar] = {}
        self.lane_labels: list[tuple[str, float]] = []
        """The (text, y) of each row's label; the text is empty after a process's first row."""
        self.fault_x: list[tuple[float, Event]] = []
        self.omission_x: list[float] = []
        """The x coordinates of the break lines that mark omitted events."""
        self.width = MIN_WIDTH
        self.left = MARGIN
        self.bottom = 0.0
        self.wraps_labels = False
        self._place()

    def _place(self) -> None:
        """Compute the bar of every operation and the positions of lane labels, faults and breaks."""
        processes = list(dict.fromkeys(o.process for o in self.selection.operations))
        names = [*map(name_of, processes), *(["faults"] if self.selection.faults else [])]
        self.left = MARGIN + max((width_of(name) for name in names), default=0.0) + 18
        x, right = self._columns()
        if right + MARGIN > MAX_UNWRAPPED_WIDTH:
            self.wraps_labels = True
            x, right = self._columns()
        x, right = self._stretched(x, right)
        rows = [
            (name_of(process) if number == 0 else "", row)
            for process in self._lane_order(processes, x, right)
            for number, row in enumerate(self._rows(process))
        ]
        gaps = self._gaps([row for _, row in rows])
        y = self.top + (28 if self.selection.faults else 0) + gaps[0] - 10
        for (name, row), gap in zip(rows, gaps[1:], strict=True):
            labels = {o.index: label_of(o, self.wraps_labels) for o in row}
            height = BAR_HEIGHT + LINE_HEIGHT * (max(map(len, labels.values())) - 1)
            self.lane_labels.append((name, y + height / 2))
            for o in row:
                start, end = span(o, x, right)
                tick = x[o.completed] if is_open_ended(o) and o.completed is not None else None
                box = Box(start, y, end, y + height)
                self.bars[o.index] = Bar(o, labels[o.index], box, tick, self.selection.css_class(o))
            self.bottom = y + height
            y = self.bottom + gap
        self.fault_x = [(x[place], event) for place, event in self.selection.faults]
        self.omission_x = [
            (x[place] + x[later]) / 2
            for place, later in itertools.pairwise(sorted(x))
            if later - place > MAX_EVENT_GAP
        ]

    def _gaps(self, rows: list[list[Operation]]) -> list[float]:
        """Return the vertical gaps above, between and below the rows, widened where arrows pass."""
        where = {o.index: number for number, row in enumerate(rows) for o in row}
        gaps = [ROW_GAP] * (len(rows) + 1)
        for edge in self.selection.cycle:
            if edge.source.index in where and edge.target.index in where:
                first, last = sorted((where[edge.source.index], where[edge.target.index]))
                # An arrow within one row may curve above or below it.
                for gap in range(first + 1, last + 1) if first < last else (first, first + 1):
                    gaps[gap] = ROW_GAP_WITH_ARROWS
        return gaps

    def _lane_order(self, processes: list[Process], x: dict[int, float], right: float) -> list[Process]:
        """Return the top-to-bottom lane order, permuting the processes of a cycle so that arrows cross few
        bars.
        """
        drawn = {o.index: o for o in self.selection.operations}
        ends = [
            (drawn[edge.source.index], drawn[edge.target.index])
            for edge in self.selection.cycle
            if edge.source.index in drawn and edge.target.index in drawn
        ]
        block = list(dict.fromkeys(o.process for pair in ends for o in pair))
        if not 2 < len(block) <= MAX_PERMUTED_LANES:
            return processes
        first = min(processes.index(process) for process in block)
        above = processes[:first]
        below = [process for process in processes[first:] if process not in block]
        spans = {o.index: (o.process, *span(o, x, right)) for o in self.selection.operations}

        def crossing_cost(order: tuple[Process, ...]) -> tuple[float, list[int]]:
            row = {process: number for number, process in enumerate(order)}
            cost = 0.0
            for source, target in ends:
                _, left, end = spans[source.index]
                _, other_left, other_end = spans[target.index]
                low, high = sorted((row[source.process], row[target.process]))
                cost += max(0, high - low - 1)
                middle = (max(left, other_left), min(end, other_end))
                for process, start, stop in spans.values():
                    if low < row.get(process, -1) < high:
                        cost += 3 * (start < max(middle) and stop > min(middle))
            return cost, [processes.index(process) for process in order]

        return [*above, *min(itertools.permutations(block), key=crossing_cost), *below]

    def _rows(self, process: Process) -> list[list[Operation]]:
        """Split a process's operations into rows. An indeterminate operation ends its row, because its bar
        extends to the right edge.
        """
        rows: list[list[Operation]] = []
        for o in self.selection.operations:
            if o.process == process:
                row = next((row for row in rows if not is_open_ended(row[-1])), None)
                if row is None:
                    rows.append([o])
                else:
                    row.append(o)
        return rows

    def _columns(self) -> tuple[dict[int, float], float]:
        """Return the x coordinate of each event, and the right end of the lanes."""
        needs: dict[int, list[tuple[int, float]]] = {}
        places = {place for place, _ in self.selection.faults}
        for o in self.selection.operations:
            places.add(o.invoked)
            if o.completed is not None:
                places.add(o.completed)
                needs.setdefault(o.completed, []).append((o.invoked, bar_width(o, self.wraps_labels)))
        for (before, event), (after, _) in itertools.pairwise(self.selection.faults):
            needs.setdefault(after, []).append(
                (before, width_of(shortened(event.f, MAX_FAULT_LABEL_CHARACTERS)) + 14)
            )
        x: dict[int, float] = {}
        at = self.left + 12 - MIN_EVENT_SPACING
        for place in sorted(places):
            at = max([at + MIN_EVENT_SPACING, *(x[since] + room for since, room in needs.get(place, ()))])
            x[place] = at
        right = at + MIN_EVENT_SPACING
        for o in self.selection.operations:
            if is_open_ended(o):
                label_width = 0.0 if o.completed is None else width_of(NO_REPLY_LABEL) + 8
                right = max(right, x[o.completed or o.invoked] + label_width + MIN_EVENT_SPACING)
                right = max(right, x[o.invoked] + bar_width(o, self.wraps_labels) + MIN_EVENT_SPACING)
        if self.selection.faults:
            place, event = self.selection.faults[-1]
            right = max(right, x[place] + width_of(shortened(event.f, MAX_FAULT_LABEL_CHARACTERS)) + 14)
        return x, right

    def _stretched(self, x: dict[int, float], right: float) -> tuple[dict[int, float], float]:
        """Stretch the coordinates to fill the minimum picture width."""
        room = self.min_width - MARGIN - self.left
        if right - self.left < room:
            stretch = room / (right - self.left)
            x = {place: self.left + (at - self.left) * stretch for place, at in x.items()}
            right = self.left + room
        self.width = right + MARGIN
        return x, right


def is_open_ended(o: Operation) -> bool:
    """Return True if the operation is indeterminate, so that its bar extends to the right edge."""
    return o.outcome is Outcome.INFO or o.completed is None


def span(o: Operation, x: dict[int, float], right: float) -> tuple[float, float]:
    """Return the left and right x coordinates of an operation's bar."""
    return x[o.invoked], right if o.completed is None or is_open_ended(o) else x[o.completed]
