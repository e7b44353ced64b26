"""Delays a batch briefly, so that clients that were just answered can join it.

Most clients send their next command as soon as they get a reply. Without a delay they split into two
alternating cohorts, and the batch of each costs as much as one combined batch would.

A batch waits for a quarter of the answered clients. It then waits for the rest as long as their commands
arrive in bursts, which shows that the clients are faster than this node, or at a rate that brings them all
back well within the last batch's latency. Waiting for slower clients would leave the node idle.
"""

from comity.replica import NEVER
from comity.units import MILLISECOND_NS

BURST_COMMANDS = 3
"""The number of commands that make a burst if they arrive between two calls of `BatchLinger.tick`."""
RETURN_SHARE = 0.6
"""Clients count as fast if all will have sent their next command within this share of the maximum wait."""
MIN_LINGER_NS, MAX_LINGER_NS = MILLISECOND_NS // 10, 5 * MILLISECOND_NS
"""A batch lingers at most for the latency of the previous batch, adjusted to lie within these limits."""
MAX_BACKOFF_BATCHES = 64
"""The maximum number of batches for which lingering is skipped after it has timed out."""


class Backoff:
    """Skips a wait for exponentially more batches while it keeps timing out."""

    __slots__ = ("_batches", "_batches_to_skip")

    def __init__(self) -> None:
        self._batches = 0
        """The number of batches to skip that the last timeout set, halved for each success since."""
        self._batches_to_skip = 0

    def skips(self) -> bool:
        """Count a batch, and return whether it must not wait."""
        if not self._batches_to_skip:
            return False
        self._batches_to_skip -= 1
        return True

    def on_success(self) -> None:
        """Record a wait that ended in time."""
        self._batches //= 2

    def on_timeout(self) -> None:
        """Record a wait that timed out."""
        self._batches_to_skip = self._batches = min(2 * self._batches + 1, MAX_BACKOFF_BATCHES)


class BatchLinger:
    """Decides how long the next batch of reads or writes waits for more commands."""

    __slots__ = (
        "_all_commands",
        "_answered_commands",
        "_answered_ns",
        "_backoff",
        "_seen_commands",
        "enough_commands",
        "until_ns",
    )

    def __init__(self) -> None:
        self.until_ns = NEVER
        """The time at which lingering ends, or `NEVER` if the batch is not lingering."""
        self.enough_commands = 0
        """The number of waiting commands at which `tick` must be called, and may end lingering."""
        self._all_commands = 0
        """The number of waiting commands once all answered clients have returned."""
        self._seen_commands = 0
        """The number of waiting commands when `enough_commands` was set."""
        self._answered_commands = 0
        """The number of commands that were answered at the time `_answered_ns`."""
        self._answered_ns = 0
        self._backoff = Backoff()

    def on_answered(
        self, now_ns: int, arrived_ns: int, count: int, waiting: int, max_ns: int = MAX_LINGER_NS
    ) -> None:
        """Start lingering after `count` commands were answered, the first of which arrived at `arrived_ns`.

        `waiting` commands are already queued for the next batch. There is no lingering while backing off, or
        if the answered and waiting commands are fewer than two.
        """
        if now_ns != self._answered_ns:
            self._answered_ns, self._answered_commands = now_ns, count
        else:
            self._answered_commands += count
        if self._answered_commands + waiting < 2 or self._backoff.skips():
            return
        self.enough_commands = waiting + (self._answered_commands + 3) // 4
        self._seen_commands, self._all_commands = waiting, waiting + self._answered_commands
        self.until_ns = now_ns + min(max(now_ns - arrived_ns, MIN_LINGER_NS), max_ns)

    def on_returned(self) -> None:
        """Count a client that has returned without a command for the batch."""
        self.enough_commands -= 1
        self._seen_commands -= 1
        self._all_commands -= 1

    def is_lingering(self, waiting: int) -> bool:
        """Return whether a batch with `waiting` commands should keep lingering."""
        return self.until_ns != NEVER and waiting < self.enough_commands

    def tick(self, now_ns: int, waiting: int) -> None:
        """Stop lingering if enough commands have arrived or the time is up."""
        if self.until_ns == NEVER:
            return
        if waiting >= self.enough_commands:
            is_burst = waiting - self._seen_commands >= BURST_COMMANDS
            if (
                waiting < self._all_commands
                and now_ns < self.until_ns
                and (is_burst or self._are_clients_fast(now_ns, waiting))
            ):
                self._seen_commands, self.enough_commands = waiting, waiting + 1
            else:
                self.until_ns = NEVER
                self._backoff.on_success()
        elif now_ns >= self.until_ns:
            self.until_ns = NEVER
            self._backoff.on_timeout()

    def _are_clients_fast(self, now_ns: int, waiting: int) -> bool:
        """Return whether all answered clients will soon have returned, at the rate seen so far."""
        returned = self._answered_commands - (self._all_commands - waiting)
        expected_ns = (now_ns - self._answered_ns) * self._answered_commands / max(returned, 1)
        return 0 < expected_ns <= RETURN_SHARE * (self.until_ns - self._answered_ns)
