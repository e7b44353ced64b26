"""Summarizes the rounds as a Markdown table, and compares them with the goals."""

from collections.abc import Mapping, Sequence
from statistics import median

from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.rows import Row

Rounds = Sequence[Mapping[str, Sample]]
"""The samples of one row: for each round, those of the systems that completed it."""

HEADING = (
    *("Row", "CPU", "range", "busiest", "per s"),
    *("Kvrocks", "x Kvrocks", "Valkey", "its per s", "x before", "busiest x", "goal"),
)


def ratio(rounds: Rounds, other: str, field: str = "cpu_us") -> float | None:
    """Return comity's figure as a multiple of another system's: the median of the ratios of the rounds."""
    both = [each for each in rounds if "comity" in each and other in each]
    ratios: list[float] = [getattr(each["comity"], field) / getattr(each[other], field) for each in both]
    return median(ratios) if ratios else None


def misses(row: Row, rounds: Rounds, *, with_goal: bool = False) -> list[str]:
    """Describe a regression and a missed goal. Without an earlier build, nothing is judged."""
    limits = [("all nodes", "cpu_us", row.max_regression)]
    if with_goal:
        limits.append(("the busiest node", "busiest_us", row.goal))
    return [
        f"{row.title}: {found:.2f} times the CPU time of before on {nodes}; the goal is {limit:g}"
        for nodes, field, limit in limits
        if (found := ratio(rounds, "before", field)) and found > limit
    ]


def _cells(row: Row, rounds: Rounds) -> list[str]:
    def values(system: str, field: str = "cpu_us") -> list[float]:
        return [getattr(each[system], field) for each in rounds if system in each]

    def middle(system: str, field: str = "cpu_us") -> str:
        return f"{median(found):,.0f}" if (found := values(system, field)) else "-"

    def times(other: str, field: str = "cpu_us") -> str:
        return "-" if (found := ratio(rounds, other, field)) is None else f"{found:.2f}"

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
        times("before", "busiest_us"),
        f"{row.goal:g}",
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
