"""Whether a follower keeps pace with continuous writes (Ongaro's thesis 4.2.1).

A distant follower always lacks the entries of one round trip, so no fixed lag shows that it has caught up.
Instead, each round notes the end of the log, and ends when the follower has acknowledged it.
"""

MAX_ROUND_NS = 800_000_000
QUICK_ROUNDS = 3
"""A follower keeps pace after this many rounds in a row that took at most `MAX_ROUND_NS`."""
LONG_ROUND_NS = 10_000_000_000


class Pace:
    """The rounds of one follower."""

    __slots__ = ("_began_ns", "_quick_rounds", "_target", "_took_ns")

    def __init__(self) -> None:
        self._began_ns = self._quick_rounds = self._target = self._took_ns = 0

    @property
    def is_kept(self) -> bool:
        """Whether writes continue, and the follower acknowledges each one soon."""
        return self._quick_rounds > QUICK_ROUNDS  # The count includes the round in progress.

    def is_losing(self, now_ns: int) -> bool:
        """Return True if the writes of a long round take the follower longer than they took the clients."""
        return now_ns - self._began_ns > self._took_ns > LONG_ROUND_NS

    def sample(self, now_ns: int, match: int, last: int) -> None:
        """Note how much of the log, which ends at `last`, the follower has. Call on each heartbeat."""
        if match >= last or now_ns - self._began_ns > MAX_ROUND_NS:
            self._quick_rounds = 0
        if match >= last:
            self._target = self._took_ns = 0
        elif match >= self._target:
            self._took_ns = now_ns - self._began_ns if self._target else 0
            self._began_ns, self._target = now_ns, last
            self._quick_rounds += 1
