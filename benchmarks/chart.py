"""SVG charts of the results: one panel per workload, one bar per system, and one dot per round."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from comity.drawing.svg import Markup, circle, document, rect, text

OURS = "#1c7ed6"
PEERS = {
    "etcd": "#e8590c",
    "floor": "#2f9e44",
    "release": "#74c0fc",
    "valkey": "#7048e8",
    "kvrocks": "#f08c00",
    "redis": "#c2255c",
    "pysyncobj": "#868e96",
}
LEFT, BARS_X, BARS_WIDTH, FIGURES_X, WIDTH = 24, 170, 520, 776, 800
TOP, BAR = 60, 22


def draw(
    titles: Mapping[str, str], throughput: Mapping[str, Mapping[str, Mapping[str, Any]]], facts: Sequence[str]
) -> str:
    """Return the throughput chart as SVG.

    `titles` maps each row to its heading, `throughput` holds summaries by row and system, and `facts` are
    footer lines.
    """
    title = "comity compared with other systems"
    parts = [
        text(LEFT, 34, title, "title"),
        text(LEFT, 54, "Bars are medians; dots are single rounds", "small"),
    ]
    y = TOP + 26
    for row, systems in throughput.items():
        parts += _panel(titles.get(row, row), row.startswith(("set1", "get1")), systems, y)
        y += 34 + BAR * len(systems)
    for fact in facts:
        parts.append(text(LEFT, y, fact, "small"))
        y += 16
    return document(WIDTH, y + 8, title, parts)


def _panel(
    title: str, latency: bool, systems: Mapping[str, Mapping[str, Any]], top: float
) -> Iterable[Markup]:
    """Yield the heading and bars of one workload."""
    name = "p50_ms" if latency else "per_second"
    yield text(
        LEFT,
        top,
        f"{title}: {'median latency (lower is better)' if latency else 'operations per second'}",
        "head",
    )
    bars = {
        system: (float(summary[name]), [float(each[name]) for each in summary.get("rounds", [])])
        for system, summary in systems.items()
    }
    yield from _bars(bars, "{:.2f} ms" if latency else "{:,.0f}/s", top)


def _bars(bars: Mapping[str, tuple[float, Sequence[float]]], figure: str, top: float) -> Iterable[Markup]:
    """Yield one bar per name, given its median and per-round values. Labels have their own column, clear of
    the dots.
    """
    scale = BARS_WIDTH / (max((max(value, *rounds, 0.0) for value, rounds in bars.values()), default=0) or 1)
    for place, (name, (value, rounds)) in enumerate(bars.items()):
        y = top + 10 + BAR * place
        yield text(BARS_X - 8, y + 13, name, "", "end")
        yield rect(BARS_X, y, value * scale, BAR - 5, rx=2, fill=PEERS.get(name, OURS), fill_opacity=0.85)
        for each in rounds:
            yield circle(BARS_X + each * scale, y + (BAR - 5) / 2, 2, fill="#212529")
        yield text(FIGURES_X, y + 13, figure.format(value), "", "end")
