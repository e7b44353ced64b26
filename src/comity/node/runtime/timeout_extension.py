"""Extends the cluster's timeouts while a very large request is in progress.

A request is atomic, so each replica applies it in one step, and sends no heartbeat meanwhile. That step takes
seconds for a million keys. The node that receives such a request therefore tells its peers in advance how
long it may take. For that time, every node adds the estimate to its election timeouts, failure detectors and
request deadlines. Longer timeouts never affect safety, and leases are not extended.

The estimate can be too low on an overloaded machine. A leader applies a request before its followers do, so a
node that stalls during an extension expects its peers to stall next, and extends its own timeouts further.

Silence is still measured from the last message of a peer. So a stream of large requests delays the detection
of a failure by at most `MAX_EXTENSION_NS`.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.node.runtime.timers import TimerId, TimerQueue
from comity.replica import NEVER
from comity.units import SECOND_NS

NS_PER_ARGUMENT = 40_000
NS_PER_BYTE = 250
"""These two costs cover the whole path of a request on a busy machine, including two-phase commit."""
MIN_EXTENSION_NS = SECOND_NS
"""A request with a lower estimate fits into the ordinary timeouts."""
MAX_EXTENSION_NS = 60 * SECOND_NS
STALL_CHECK_NS = SECOND_NS // 10
"""The interval of the timer whose lateness measures a stall. It runs only during an extension."""
STALL_FACTOR = 3
"""The extension after a stall, as a multiple of the stall."""


class TimeoutExtension:
    """The time that one node currently adds to its timeouts."""

    def __init__(
        self, timers: TimerQueue, now_ns: Callable[[], int], announce: Callable[[int], None]
    ) -> None:
        self.ns = 0
        """The current extension; 0 while no large request is in progress."""
        self._until_ns = 0
        self._check_ns = NEVER
        """The time at which `_check` is due. Its lateness measures how long the node stalled."""
        self._now_ns = now_ns
        self._announce = announce
        """Sends an extension to all peers."""
        self._timer = timers.register(TimerId.TIMEOUT_EXTENSION, self._check)

    def expect_request(self, arguments: int, size: int) -> bool:
        """Extend the timeouts of all nodes for a request with this many arguments and bytes, and return True.
        Return False if the request is small or the current extension covers it.

        The node notifies its peers at the end of this turn, if the cluster format has that message.
        """
        needed_ns = min(arguments * NS_PER_ARGUMENT + size * NS_PER_BYTE, MAX_EXTENSION_NS)
        if needed_ns < MIN_EXTENSION_NS or self._until_ns - self._now_ns() >= needed_ns * 3 // 4:
            return False
        self.extend(needed_ns)
        self._announce(needed_ns)
        return True

    def extend(self, extension_ns: int) -> None:
        """Extend this node's timeouts by `extension_ns`, and for that long."""
        extension_ns, now_ns = min(extension_ns, MAX_EXTENSION_NS), self._now_ns()
        self.ns = max(self.ns, extension_ns)
        self._until_ns = max(self._until_ns, now_ns + extension_ns)
        if self._check_ns == NEVER:
            self._schedule_check(now_ns)

    def _schedule_check(self, now_ns: int) -> None:
        self._check_ns = min(self._until_ns, now_ns + STALL_CHECK_NS) if self.ns else NEVER
        self._timer.set(self._check_ns)

    def _check(self) -> None:
        """Prolong the extension if this node has stalled, or end it if its time is over."""
        now_ns = self._now_ns()
        needed_ns = STALL_FACTOR * (now_ns - self._check_ns)
        if needed_ns >= MIN_EXTENSION_NS:
            self.extend(needed_ns)
        elif now_ns >= self._until_ns:
            self.ns = 0
        self._schedule_check(now_ns)
