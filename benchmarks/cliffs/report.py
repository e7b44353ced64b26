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
    *("Kvrocks", "x Kvrocks", "goal", "Valkey", "its per s", "x before"),
)


def ratio(rounds: Rounds, other: str) -> float | None:
    """Return comity's CPU time as a multiple of another system's: the median of the ratios of the rounds."""
    both = [each for each in rounds if "comity" in each and other in each]
    return median(each["comity"].cpu_us / each[other].cpu_us for each in both) if both else None


def misses(row: Row, rounds: Rounds) -> list[str]:
    """Describe each goal that a row misses. A goal whose other system did not run is not judged."""
    return [
        f"{row.title}: {found:.2f} times the CPU time of {other}; the goal is {goal:g}"
        for other, goal in (("kvrocks", row.goal), ("before", MAX_REGRESSION))
        if goal is not None and (found := ratio(rounds, other)) is not None and found > goal
    ]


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
        f"{row.goal:g}" if row.goal else "",
        middle("valkey"),
        middle("valkey", "per_second"),
        times("before"),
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
