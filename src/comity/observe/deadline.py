"""The rule by which a long task is given more time: it may take as long as it keeps advancing."""

from collections import Counter
from collections.abc import Mapping

MAX_RESTARTS = 2
"""How often a counter may start again, as a transfer does after an election, and still show progress."""


class ProgressDeadline:
    """Passes `limit_s` after the last progress, or after `now_s` if it `is_fixed`. Times are monotonic."""

    def __init__(self, limit_s: float, now_s: float, *, is_fixed: bool = False) -> None:
        self.limit_s, self.is_fixed = limit_s, is_fixed
        self._since_s = now_s
        self._highest: dict[str, int] = {}
        self._restarts: Counter[str] = Counter()

    def note(self, now_s: float, counters: Mapping[str, int]) -> None:
        """Take the work done on each part of the task. Progress is a counter above its earlier values."""
        for name, value in counters.items():
            highest = self._highest.setdefault(name, value)
            if value > highest and not self.is_fixed:
                self._highest[name], self._since_s = value, now_s
            elif value < highest and self._restarts[name] < MAX_RESTARTS:
                self._highest[name] = value
                self._restarts[name] += 1

    def has_passed(self, now_s: float) -> bool:
        """Return whether the task is out of time."""
        return now_s - self._since_s >= self.limit_s

    def __str__(self) -> str:
        return f"{self.limit_s:g} s{'' if self.is_fixed else ' without progress'}"
