"""A duty cycle for background work that no client is waiting for."""

PAUSE_FACTOR = 5
"""The pause after a turn of work, as a multiple of that turn's duration."""
MAX_TURN_NS = 20_000_000
"""The cap on the measured duration of a turn. Anything longer is assumed to be idle time."""


class CatchUpThrottle:
    """A limit on the share of a node's time spent on replicas that catch up in the background.

    At most one such replica works in a turn, and then all of them pause. This leaves the remaining time to
    the node's clients and the replicas that they use.
    """

    def __init__(self) -> None:
        self.until_ns = 0
        """The end of the current pause."""
        self._acquired_ns = 0
        """The time of the turn in which a replica last worked, or 0 once its pause is computed."""

    def try_acquire(self, now_ns: int) -> bool:
        """Return whether the calling replica may do background work in this turn. If so, no other replica
        may.
        """
        if self._acquired_ns == now_ns:
            return False
        # Time is constant within a turn, so the previous turn's duration is known only now.
        if self._acquired_ns:
            self.until_ns = now_ns + PAUSE_FACTOR * min(now_ns - self._acquired_ns, MAX_TURN_NS)
            self._acquired_ns = 0
        if now_ns < self.until_ns:
            return False
        self._acquired_ns = now_ns
        return True
