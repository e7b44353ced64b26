"""Markdown and SVG reports of failure detector measurements."""

import math
from collections.abc import Callable, Iterable, Sequence

from comity.drawing.svg import Markup, circle, document, path, text
from comity.measure.detectors.measure import Row

TABLE_HEADER = (
    "| nodes | detector | first detection: median, p99 | full detection: median, p99 | messages/s | "
    "bytes/s | loss: suspected, dead | bytes/s | pauses: suspected, dead | slow member: suspected, dead |"
)


def markdown(rows: Sequence[Row]) -> str:
    """Format the measurements as a Markdown table."""
    lines = [TABLE_HEADER, "|" + "---:|---|" + "---:|" * 8]
    for row in rows:
        wrong = row.wrong
        cells = [
            f"{row.nodes:,}",
            row.detector,
            f"{row.first.median_ms / 1000:.1f}, {row.first.p99_ms / 1000:.1f} s",
            f"{row.everyone.median_ms / 1000:.1f}, {row.everyone.p99_ms / 1000:.1f} s"
            + (f" ({row.missed} of {row.crashes} missed)" if row.missed else ""),
            format_number(row.messages),
            format_number(row.size),
            f"{format_number(wrong['loss'].suspicions)}, {format_number(wrong['loss'].deaths)}",
            format_number(wrong["loss"].size),
            f"{format_number(wrong['pauses'].suspicions)}, {format_number(wrong['pauses'].deaths)}",
            f"{format_number(wrong['slow'].suspicions)}, {format_number(wrong['slow'].deaths)}",
        ]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def format_number(value: float) -> str:
    """Format a number with about two significant digits: 0, 0.31, 4.2, 57, 12,000."""
    if value < 0.005:
        return "0"
    if value < 10:
        return f"{value:.1f}" if value >= 1 else f"{value:.2f}"
    places = max(0, math.floor(math.log10(value)) - 1)
    return f"{round(value / 10**places) * 10**places:,}"


# -- the plot

COLOURS = ("#868e96", "#f08c00", "#1c7ed6", "#2f9e44")
WIDTH, PANEL_WIDTH, PANEL_HEIGHT, LEFT, TOP, GAP_X, GAP_Y = 1000, 400, 190, 70, 112, 80, 72

Value = Callable[[Row], float]
"""Extracts the metric that one panel plots."""
PANELS: tuple[tuple[str, Value], ...] = (
    ("seconds until all nodes detect a crash, median", lambda row: row.everyone.median_ms / 1000),
    ("messages sent per node per second", lambda row: row.messages),
    ("false positives per node per hour, 10% message loss", lambda row: row.wrong["loss"].deaths),
    ("false positives per node per hour, random pauses", lambda row: row.wrong["pauses"].deaths),
    ("false positives among healthy nodes, one slow node", lambda row: row.wrong["slow"].deaths),
    ("bytes sent per node per second, 10% message loss", lambda row: row.wrong["loss"].size),
)


def plot(rows: Sequence[Row]) -> str:
    """Plot six metrics against cluster size on log-log axes. Zeros are drawn on the baseline."""
    down = -(-len(PANELS) // 2)
    height = TOP + down * (PANEL_HEIGHT + GAP_Y)
    parts = [
        text(24, 34, "Failure detectors with a period of one second", "title"),
        *_legend(rows),
    ]
    for place, (title, value) in enumerate(PANELS):
        x = LEFT + place % 2 * (PANEL_WIDTH + GAP_X)
        y = TOP + place // 2 * (PANEL_HEIGHT + GAP_Y)
        parts.extend(_panel(rows, title, value, x, y))
    return document(WIDTH, height, "Failure detectors from 3 to 1,000 nodes", parts)


def _detector_names(rows: Sequence[Row]) -> list[str]:
    return list(dict.fromkeys(row.detector for row in rows))


def _legend(rows: Sequence[Row]) -> Iterable[Markup]:
    x = 24.0
    for name, colour in zip(_detector_names(rows), COLOURS, strict=False):
        yield path(f"M{x:.0f} 56h22", stroke=colour, stroke_width=2.5)
        yield circle(x + 11, 56, 3.5, fill=colour)
        yield text(x + 29, 60, name)
        x += 56 + 7.2 * len(name)


def _panel(rows: Sequence[Row], title: str, value: Value, x: int, y: int) -> Iterable[Markup]:
    sizes = sorted({row.nodes for row in rows})
    positive = [value(row) for row in rows if value(row) > 0] or [1.0]
    low, high = math.floor(math.log10(min(positive))), math.ceil(math.log10(max(positive) * 1.0001))
    high = max(high, low + 1)
    some_zero = any(value(row) == 0 for row in rows)
    floor_y = y + PANEL_HEIGHT
    scale = (PANEL_HEIGHT - (18 if some_zero else 0)) / (high - low)
    across = math.log10(sizes[-1] / sizes[0]) or 1.0

    def at_x(nodes: int) -> float:
        return x + 14 + (PANEL_WIDTH - 28) * math.log10(nodes / sizes[0]) / across

    def at_y(amount: float) -> float:
        return floor_y if amount <= 0 else y + (high - math.log10(amount)) * scale

    yield text(x, y - 12, title, "head")
    for power in range(low, high + 1):
        yield path(f"M{x} {at_y(10.0**power):.1f}h{PANEL_WIDTH}", stroke="#f1f3f5")
        yield text(x - 8, at_y(10.0**power) + 4, f"{10.0**power:,.{max(0, -power)}f}", "small", "end")
    if some_zero:
        yield text(x - 8, floor_y + 4, "0", "small", "end")
    yield path(f"M{x} {floor_y}h{PANEL_WIDTH}", stroke="#ced4da")
    for nodes in sizes:
        yield text(at_x(nodes), floor_y + 17, f"{nodes:,}", "small", "middle")
    for place, (name, colour) in enumerate(zip(_detector_names(rows), COLOURS, strict=False)):
        points = [(row.nodes, value(row)) for row in rows if row.detector == name]
        # Lines on top of each other stay visible when each is a little thinner than the one below.
        line = "L".join(f"{at_x(nodes):.1f} {at_y(amount):.1f}" for nodes, amount in points)
        yield path(f"M{line}", fill="none", stroke=colour, stroke_width=3.4 - 0.7 * place)
        for nodes, amount in points:
            tooltip = f"{name}, {nodes:,} nodes: {format_number(amount)}"
            yield circle(at_x(nodes), at_y(amount), 4.4 - 0.6 * place, tooltip, fill=colour)
