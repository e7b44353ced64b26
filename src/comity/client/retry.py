"""How long a call may take in all, and how soon it is tried again."""

from __future__ import annotations

import random
import time

from comity.client.adapter import retries_of
from comity.client.options import Options

FIRST_S, LONGEST_S = 0.002, 0.1
"""The pauses between attempts: each may be twice as long as the one before."""
FREE = 3
"""So many retries of a call cost nothing: a failover needs them, of all calls at once."""
EARNED = 0.2
"""Each call adds so much of a retry to the budget."""
RESERVE = 100.0
"""The budget holds no more retries."""
SPENT_S = 0.5
"""The pause while the budget is empty, so that clients do not overrun a cluster in trouble."""


class RetryBudget:
    """Quick retries that all calls of a client share."""

    def __init__(self) -> None:
        self._left = RESERVE

    def earn(self) -> None:
        """A call begins."""
        if self._left < RESERVE:
            self._left += EARNED

    def spend(self) -> bool:
        """Take one retry; False where none is left."""
        if self._left < 1.0:
            return False
        self._left -= 1.0
        return True


class RetryState:
    """The deadline and the retries of one call."""

    __slots__ = ("_budget", "_ends_s", "_pause_s", "_retries", "options")

    def __init__(self, options: Options, budget: RetryBudget) -> None:
        self.options = options
        self._ends_s = time.monotonic() + options.call_s
        self._budget = budget
        self._retries = 0
        self._pause_s = FIRST_S
        budget.earn()

    def left_s(self) -> float:
        """The time until the deadline, negative behind it."""
        return self._ends_s - time.monotonic()

    def renew(self) -> None:
        """Count from now: the time that a command such as BLPOP spends at a living node is free."""
        self._ends_s = time.monotonic() + self.options.call_s

    def pause_s(self) -> float | None:
        """How long to wait before the next attempt; None where time or attempts have run out."""
        if self.options.retry is not None and self._retries == retries_of(self.options.retry):
            return None
        self._retries += 1
        quick = self._retries <= FREE or self._budget.spend()
        pause_s = random.uniform(0.5, 1.0) * (self._pause_s if quick else SPENT_S)
        self._pause_s = min(2 * self._pause_s, LONGEST_S)
        # An attempt with no time left would only hide the real error behind a timeout.
        return pause_s if 2 * pause_s < self.left_s() else None
