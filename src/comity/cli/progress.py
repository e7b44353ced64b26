"""Progress reporting with an ETA: a bar on a terminal, and periodic lines otherwise."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from rich.console import Console

if TYPE_CHECKING:
    from comity.simulator.campaign import Summary

LINE_EVERY_S = 30.0
"""The minimum time between progress lines when there is no terminal."""
RATE_WINDOW_S = 900.0
"""The minimum period over which the rate for the ETA is measured, once that much time has passed. It is long
because results arrive in batches.
"""


@contextmanager
def progress_with_eta(total: int, console: Console) -> Iterator[Callable[[int, str], None]]:
    """Yield a function that advances the progress by a count and sets the text shown after the total."""
    from rich.progress import BarColumn, Progress, TextColumn

    printed_s = began_s = time.monotonic()
    marks = [(began_s, 0)] * 2
    done = 0
    columns = BarColumn(20), TextColumn("{task.description}", markup=False)
    bar = Progress(*columns, console=console, transient=True, refresh_per_second=2)
    task = bar.add_task(f"0 of {total:,}", total=total)

    def advance(more: int, words: str) -> None:
        nonlocal done, printed_s
        done, now_s = done + more, time.monotonic()
        left_s = (total - done) * (now_s - marks[0][0]) / max(1, done - marks[0][1])
        if now_s - marks[1][0] > RATE_WINDOW_S:
            marks[:] = marks[1], (now_s, done)
        spent, left = (timedelta(seconds=round(each)) for each in (now_s - began_s, left_s))
        line = f"{done:,} of {total:,} {words}; {spent} elapsed, about {left} left"
        bar.update(task, completed=done, description=line)
        if not console.is_terminal and now_s - printed_s >= LINE_EVERY_S:
            printed_s = now_s
            console.print(line, markup=False, highlight=False, soft_wrap=True)

    if console.is_terminal:
        with bar:
            yield advance
    else:
        yield advance


def seed_summary(summaries: Iterable[Summary]) -> str:
    """Return a line that counts the requested seeds by outcome."""
    counts: Counter[str] = Counter()
    for summary in summaries:
        for fate, ranges in summary.account.items():
            counts[fate] += sum(last - first + 1 for first, last in ranges)
    fates = ", ".join(f"{count:,} {fate.replace('_', ' ')}" for fate, count in counts.items())
    return f"{pluralize(counts.total(), 'seed')} requested: {fates}"


def pluralize(count: int, word: str) -> str:
    """Format a count with a singular or plural noun: "1 seed", "2,000 seeds"."""
    return f"{count:,} {word}{'s' if count != 1 else ''}"
