"""Summarizes the rounds as a Markdown table, and compares them with the goals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median

from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.rows import MAX_REGRESSION, Row

Rounds = Sequence[Mapping[str, Sample]]
"""The samples of one row: for each round, those of the systems that completed it."""

HEADING = (
    *("Row", "CPU", "range", "busiest", "per s"),
    *("Kvrocks", "x Kvrocks", "Valkey", "its per s", "x before", "goal"),
)


def ratio(rounds: Rounds, other: str) -> float | None:
    """Return comity's CPU time as a multiple of another system's: the median of the ratios of the rounds."""
    both = [each for each in rounds if "comity" in each and other in each]
    return median(each["comity"].cpu_us / each[other].cpu_us for each in both) if both else None


def misses(row: Row, rounds: Rounds, *, with_goal: bool = False) -> list[str]:
    """Describe a regression or a missed goal. Without an earlier build, nothing is judged."""
    found, limit = ratio(rounds, "before"), row.goal if with_goal and row.goal else MAX_REGRESSION
    if found is None or found <= limit:
        return []
    return [f"{row.title}: {found:.2f} times the CPU time of before; the goal is {limit:g}"]


def _cells(row: Row, rounds: Rounds) -> list[str]:
    def values(system: str, field: str = "cpu_us") -> list[float]:
        return [getattr(each[system], field) for each in rounds if system in each]

    def middle(system: str, field: str = "cpu_us") -> str:
        return f"{median(found):,.0f}" if (found := values(system, field)) else "-"

    def times(other: str) -> str:
        return "-" if (found := ratio(rounds, other)) is None else f"{found:.2f}"

    own = values("comity")
    return [
        row.title + " *" * bool(row.peers_as),
        middle("comity"),
        f"{min(own):.0f}-{max(own):.0f}" if own else "-",
        middle("comity", "busiest_us"),
        middle("comity", "per_second"),
        middle("kvrocks"),
        times("kvrocks"),
        middle("valkey"),
        middle("valkey", "per_second"),
        times("before"),
        f"{row.goal:g}" if row.goal else "",
    ]


def table(results: Mapping[Row, Rounds]) -> str:
    """Return the table of all rows."""
    lines = [HEADING, *(_cells(row, rounds) for row, rounds in results.items())]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join(
        f"| {' | '.join([title.ljust(widths[0]), *map(str.rjust, figures, widths[1:])])} |"
        for title, *figures in (lines[0], rule, *lines[1:])
    )
