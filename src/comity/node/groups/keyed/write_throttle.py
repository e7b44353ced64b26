"""Slows the writes of a leaderless replica to the pace of a clean-up task that has fallen behind.

Such a task admits writes in proportion to its work. One that makes no progress, for example because a replica
is down, soon stops limiting them: waiting would not help it, and would cost availability.
"""

from typing import Literal

from comity.units import SECOND_NS

Task = Literal["expiry", "eviction", "tombstones"]

STALLED_NS = SECOND_NS
"""A task that has reported no progress for this long no longer limits writes."""
MAX_SAVED_KEYS = 4096
"""The largest allowance that builds up while clients write little."""


class WriteThrottle:
    """The number of keys that clients may still write, for each task that is behind."""

    def __init__(self) -> None:
        self.allowances: dict[Task, float] = {}
        """A batch starts whole, so an allowance can be negative."""
        self._progress_ns: dict[Task, int] = {}

    def on_behind(self, now_ns: int, task: Task, allowed_keys: float) -> None:
        """Record that a task is behind, and has just made up for the writes of this many keys."""
        if allowed_keys:
            self.allowances[task] = min(self.allowances.get(task, 0) + allowed_keys, MAX_SAVED_KEYS)
            self._progress_ns[task] = now_ns

    def on_caught_up(self, task: Task) -> None:
        """Stop limiting writes for a task."""
        self.allowances.pop(task, None)

    def decide_to_hold_writes(self, now_ns: int) -> bool:
        """Return whether writes must wait."""
        for task in list(self.allowances):
            if now_ns - self._progress_ns[task] >= STALLED_NS:
                del self.allowances[task]
        return min(self.allowances.values(), default=1) <= 0

    def on_written(self, keys: int) -> None:
        """Charge every task's allowance for the keys of a write."""
        for task in self.allowances:
            self.allowances[task] -= keys
