"""When commands that wait leave together: with those of the clients that were just answered.

A client mostly asks again as soon as it is answered. Left to themselves, clients fall into two groups: while
the commands of one are under way those of the other gather, and each costs as much as one batch of all would.
"""

from __future__ import annotations

from comity.node.runtime.config import MILLISECOND_NS
from comity.replica import NEVER

PATIENCE = 4
"""Commands wait for others for that part of the time that the answer took."""
LEAST_NS, MOST_NS = MILLISECOND_NS // 10, 5 * MILLISECOND_NS
LONGEST_PAUSE = 64


class BatchLinger:
    """Commands of one kind, between an answer to those before them and their own departure."""

    __slots__ = ("_answered", "_answered_ns", "_pause", "_pauses", "enough", "until_ns")

    def __init__(self) -> None:
        self.until_ns = NEVER
        """When they leave at the latest; NEVER where nobody is waited for."""
        self.enough = 0
        """With so many they leave at once."""
        self._answered = 0
        self._answered_ns = 0
        self._pause = 0
        self._pauses = 0
        """How many answers are still followed by no waiting, because the last waiting was for nothing."""

    def answered(self, now_ns: int, arrived_ns: int, count: int, waiting: int) -> None:
        """So many commands, the first of which came then, were answered while others waited."""
        if now_ns != self._answered_ns:
            self._answered_ns, self._answered = now_ns, 0
        self._answered += count
        if self._answered + waiting < 2:
            return
        if self._pauses:
            self._pauses -= 1
            return
        self.enough = waiting + (self._answered + 3) // 4
        self.until_ns = now_ns + min(max((now_ns - arrived_ns) // PATIENCE, LEAST_NS), MOST_NS)

    def holds(self, waiting: int) -> bool:
        """Whether so many that wait should do so still."""
        return self.until_ns != NEVER and waiting < self.enough

    def consider(self, now_ns: int, waiting: int) -> None:
        """Each turn: have they waited enough?"""
        if self.until_ns == NEVER:
            return
        if waiting >= self.enough:
            self.until_ns, self._pause = NEVER, 0
        elif now_ns >= self.until_ns:
            self.until_ns = NEVER
            self._pauses = self._pause = min(2 * self._pause + 1, LONGEST_PAUSE)
