"""Summarizes the rounds of an experiment, and compares them with the goals."""

from collections.abc import Iterator
from statistics import median

from benchmarks.scale.load import Figures

Rounds = dict[str, list[Figures]]
"""The figures of each round, by system."""

HEADING = "| Row | comity | range | before | x before | peer |\n|---|--:|--:|--:|--:|--:|"
MINIMUM = {
    f"nodes-32: {kind} {command}, gain": gain
    for kind, gain in (("ordinary", 1.5), ("cluster", 2.25))
    for command in ("SET", "GET")
}
MAXIMUM = {"shards: GET, 256 / 16": 2, "overload: failed / all writes": 0}


def _values(rounds: Rounds, system: str, title: str) -> list[float]:
    return [figures[title] for figures in rounds.get(system, ())]


def _middle(values: list[float]) -> str:
    return f"{median(values):,.2f}" if values else "-"


def lines(name: str, rounds: Rounds) -> Iterator[str]:
    """Yield the table's lines for one experiment."""
    for title in rounds["comity"][0]:
        own, before, peer = (_values(rounds, system, title) for system in ("comity", "before", "peer"))
        ratios = [new / old for new, old in zip(own, before, strict=False) if old]
        cells = (_middle(own), f"{min(own):.2f}-{max(own):.2f}", *map(_middle, (before, ratios, peer)))
        yield f"| {name}: {title} | {' | '.join(cells)} |"


def misses(name: str, rounds: Rounds) -> Iterator[str]:
    """Describe each goal that an experiment misses."""
    for title in rounds["comity"][0]:
        row, found = f"{name}: {title}", median(_values(rounds, "comity", title))
        if not MINIMUM.get(row, found) <= found <= MAXIMUM.get(row, found):
            yield f"{row}: {found:.2f}; the goal is {(MINIMUM | MAXIMUM)[row]:g}"
