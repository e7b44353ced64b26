"""Warns of a test in which no requested fault could strike, because it passes without having been tested."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class Tally:
    """What the calls of `inject_faults` have achieved."""

    kinds: dict[str, None] = field(default_factory=dict)
    """Those that were requested."""
    could_strike: bool = False


_TALLY: ContextVar[Tally | None] = ContextVar("comity_tally", default=None)


@contextmanager
def warning_of_misses() -> Iterator[Tally]:
    """Warn after a block that passes. Within another such block, as for one of many seeds, only count."""
    if (tally := _TALLY.get()) is not None:
        yield tally
        return
    token = _TALLY.set(tally := Tally())
    try:
        yield tally
    finally:
        _TALLY.reset(token)
    if tally.kinds and not tally.could_strike:
        message = (
            f"comity: no requested fault could strike ({', '.join(tally.kinds)}), so none was tested. "
            "While inject_faults runs, a fault of a process needs one from `cluster.start` that is running, "
            "a partition needs two nodes, and lost-reply needs requests on a connection"
        )
        try:
            warnings.warn(message, RuntimeWarning, stacklevel=5)
        except RuntimeWarning as warning:  # A filter turns warnings into errors, but the test has passed.
            warnings.showwarning(warning, RuntimeWarning, __file__, 0)
