"""The deadline, exponential backoff and retry budget of client calls."""

import random
import time

from comity.client.adapter import retries_of
from comity.client.options import Options

INITIAL_BACKOFF_S, MAX_BACKOFF_S = 0.002, 0.1
"""The range of the backoff between attempts, which doubles each time."""
FREE_RETRIES = 3
"""The number of retries per call that do not consume the client's `RetryBudget`. During a failover, all calls
need a few retries at once.
"""
BUDGET_PER_CALL = 0.2
"""The fraction of a retry that each new call adds to the client's retry budget."""
MAX_RETRY_BUDGET = 100.0
"""The capacity of the retry budget."""
EXHAUSTED_BACKOFF_S = 0.5
"""The backoff while the retry budget is empty, so that clients do not overload a struggling cluster."""
REPEAT_AFTER_S = "comity_repeat_after_s"
"""An option of `execute_command`, for a command that its caller knows to be safe to repeat: the seconds
without a reply after which it is sent to another node. redis-py's own clients ignore it.
"""


class RetryBudget:
    """A token bucket of fast retries, shared by all calls of a client."""

    def __init__(self) -> None:
        self._tokens = MAX_RETRY_BUDGET

    def earn(self) -> None:
        """Credit the budget for a new call."""
        if self._tokens < MAX_RETRY_BUDGET:
            self._tokens += BUDGET_PER_CALL

    def spend(self) -> bool:
        """Consume one retry. Return False if the budget is empty."""
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class RetryState:
    """The deadline and the retries of one call."""

    __slots__ = ("_budget", "_deadline_s", "_pause_s", "_retries", "options")

    def __init__(self, options: Options, budget: RetryBudget) -> None:
        self.options = options
        self._deadline_s = time.monotonic() + options.call_s
        self._budget = budget
        self._retries = 0
        self._pause_s = INITIAL_BACKOFF_S
        budget.earn()

    def remaining_s(self) -> float:
        """Return the seconds until the deadline, negative once it has passed."""
        return self._deadline_s - time.monotonic()

    def reset_deadline(self) -> None:
        """Restart the deadline, so that the time that a command such as BLPOP blocks does not count."""
        self._deadline_s = time.monotonic() + self.options.call_s

    def exclude_time_since(self, began_s: float) -> None:
        """Postpone the deadline by the time since `began_s`, in which the call has made progress. A long
        pipeline then fails only if it stalls.
        """
        now_s = time.monotonic()
        self._deadline_s = min(self._deadline_s + now_s - began_s, now_s + self.options.call_s)

    def next_backoff_s(self) -> float | None:
        """Count a retry and return its backoff, or None if time or retries have run out."""
        if self.options.retry is not None and self._retries == retries_of(self.options.retry):
            return None
        self._retries += 1
        quick = self._retries <= FREE_RETRIES or self._budget.spend()
        pause_s = random.uniform(0.5, 1.0) * (self._pause_s if quick else EXHAUSTED_BACKOFF_S)
        self._pause_s = min(2 * self._pause_s, MAX_BACKOFF_S)
        # An attempt with no time left would only hide the real error behind a timeout.
        return pause_s if 2 * pause_s < self.remaining_s() else None
