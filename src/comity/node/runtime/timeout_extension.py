"""Extends the cluster's timeouts while a very large request or a long command is in progress.

A request is atomic, so each replica applies it in one step, and sends no heartbeat meanwhile. That step takes
seconds for a million keys. The node that receives such a request therefore tells its peers in advance how
long it may take. For that time, every node adds the estimate to its election timeouts, failure detectors and
request deadlines. Longer timeouts never affect safety, and leases are not extended.

A short command can take as long, if its keys are large. The store reports the progress of such a command, and
the node then notifies its peers in the middle of the turn. Only a node that makes progress sends these
notices, so one that is frozen, or waits for its disk, is suspected as usual.

The estimate can be too low on an overloaded machine. A leader applies a request before its followers do, so a
node that stalls during an extension expects its peers to stall next, and extends its own timeouts further.

Silence is still measured from the last message of a peer. So a stream of large requests delays the detection
of a failure by at most `MAX_EXTENSION_NS`. Only the time that one turn has taken can raise an extension
above that, and only until `MAX_EXTENSION_NS` after the turn's last notice.
"""

from collections.abc import Callable

from comity.node.runtime.timers import TimerId, TimerQueue
from comity.replica import NEVER
from comity.units import SECOND_NS

NS_PER_ARGUMENT = 40_000
NS_PER_BYTE = 250
"""These two costs cover the whole path of a request on a busy machine, including two-phase commit."""
NS_PER_ELEMENT = 2000
"""The typical time that a command takes for one stored element."""
LONG_TURN_NS = SECOND_NS // 10
"""A turn is announced once it has taken this long, or is expected to."""
LISTENER_INTERVAL_NS = SECOND_NS // 200
"""The least time between two calls of a long turn's listeners, which may make system calls."""
LONG_TURN_MARGIN_NS = 2 * SECOND_NS
"""Added to the extension for a long turn, to cover the time until the next report of progress."""
MIN_EXTENSION_NS = SECOND_NS
"""A request with a lower estimate fits into the ordinary timeouts."""
MAX_EXTENSION_NS = 60 * SECOND_NS
MAX_TURN_EXTENSION_NS = 10 * MAX_EXTENSION_NS
STALL_CHECK_NS = SECOND_NS // 10
"""The interval of the timer whose lateness measures a stall. It runs only during an extension."""
STALL_FACTOR = 3
"""The extension after a stall, as a multiple of the stall."""


class TimeoutExtension:
    """The time that one node currently adds to its timeouts."""

    def __init__(
        self, timers: TimerQueue, now_ns: Callable[[], int], announce: Callable[[int, bool], None]
    ) -> None:
        self.ns = 0
        """The current extension; 0 while no large request is in progress."""
        self._until_ns = self._announced_until_ns = 0
        self._excess_until_ns = 0
        """The time until which `ns` may exceed `MAX_EXTENSION_NS`."""
        self._queued_ns = -1
        """The time of the last turn that has left a notice to be sent at its end."""
        self._check_ns = NEVER
        """The time at which `_check` is due. Its lateness measures how long the node stalled."""
        self._waits: dict[object, int] = {}
        """The start time of each task for which a peer waits."""
        self._now_ns = now_ns
        self._announce = announce
        """Sends an extension to all peers: at once if the second argument is true, or else after the turn."""
        self.read_clock_ns = now_ns
        """Returns the time in the middle of a turn. See `NodeContext.allow_long_turns`."""
        self.end_listeners: list[Callable[[], None]] = []
        """Called when an extension ends or shrinks, which makes the deadlines of requests earlier."""
        self.tick_listeners: list[Callable[[], None]] = []
        """Called every `STALL_CHECK_NS` during an extension."""
        self.request_listeners: list[Callable[[int, int], object]] = []
        """Called with the arguments and bytes of a request whenever `expect_request` finds it large."""
        self.long_turn_listeners: list[Callable[[], None]] = []
        """Called in the middle of a long turn, at most once in `LISTENER_INTERVAL_NS`."""
        self._listeners_due_ns = 0
        self._timer = timers.register(TimerId.TIMEOUT_EXTENSION, self._check)

    def expect_request(self, arguments: int, size: int) -> bool:
        """Extend the timeouts of all nodes for a request with this many arguments and bytes, and return True.
        Return False if the request is small or the current extension covers it.

        The node notifies its peers at the end of this turn.
        """
        duration_ns = arguments * NS_PER_ARGUMENT + size * NS_PER_BYTE
        if duration_ns < MIN_EXTENSION_NS:
            return False
        for listener in self.request_listeners:
            listener(arguments, size)
        return self._expect(duration_ns)

    def begin_wait(self, task: object, began_ns: int = NEVER) -> None:
        """Keep the timeouts of all nodes ahead of the duration of a task, until `end_wait`. It may continue
        work that began earlier.
        """
        self._waits[task] = min(began_ns, self._now_ns())
        if self._check_ns == NEVER:
            self._schedule_check(self._now_ns())

    def end_wait(self, task: object) -> None:
        """End `begin_wait`, if it was called for this task."""
        self._waits.pop(task, None)

    def _expect(self, duration_ns: int) -> bool:
        needed_ns = min(duration_ns, MAX_EXTENSION_NS)
        if needed_ns < MIN_EXTENSION_NS or self._is_announced(needed_ns, self._now_ns()):
            return False
        self.extend(needed_ns)
        self._announced_until_ns = self._now_ns() + needed_ns
        self._queued_ns = self._now_ns()
        self._announce(needed_ns, False)
        return True

    def on_progress(self, upcoming_elements: int) -> None:
        """Extend the timeouts of all nodes at once if the current turn is long, or will be after processing
        this many more elements.
        """
        clock_ns = self.read_clock_ns()
        elapsed_ns = clock_ns - self._now_ns()
        turn_ns = elapsed_ns + upcoming_elements * NS_PER_ELEMENT
        if turn_ns < LONG_TURN_NS:
            return
        needed_ns = min(LONG_TURN_MARGIN_NS + STALL_FACTOR * turn_ns, MAX_EXTENSION_NS)
        if elapsed_ns >= LONG_TURN_NS and clock_ns >= self._listeners_due_ns:
            self._listeners_due_ns = clock_ns + LISTENER_INTERVAL_NS
            for listener in self.long_turn_listeners:
                listener()
        is_unsent = self._queued_ns == self._now_ns()
        if is_unsent or not self._is_announced(needed_ns, clock_ns):
            self._queued_ns = -1
            # The followers take as long after the leader, so a silence may last for both turns.
            silence_ns = max(needed_ns, STALL_FACTOR * elapsed_ns)
            self.extend(max(silence_ns, min(elapsed_ns + needed_ns, MAX_EXTENSION_NS)))
            self._announced_until_ns = clock_ns + needed_ns
            self._announce(silence_ns, True)

    def _is_announced(self, needed_ns: int, now_ns: int) -> bool:
        """Return whether this node's last notice still covers most of `needed_ns`."""
        return self._announced_until_ns - now_ns >= needed_ns * 3 // 4

    def extend(self, extension_ns: int) -> None:
        """Extend this node's timeouts by `extension_ns`, and for that long or `MAX_EXTENSION_NS`."""
        if extension_ns > MAX_EXTENSION_NS:
            self.ns = max(self.ns, min(extension_ns, MAX_TURN_EXTENSION_NS))
            self._excess_until_ns = self.read_clock_ns() + MAX_EXTENSION_NS
        extension_ns, now_ns = min(extension_ns, MAX_EXTENSION_NS), self._now_ns()
        self.ns = max(self.ns, extension_ns)
        self._until_ns = max(self._until_ns, now_ns + extension_ns)
        if self._check_ns == NEVER:
            self._schedule_check(now_ns)

    def _schedule_check(self, now_ns: int) -> None:
        due_ns = now_ns + STALL_CHECK_NS
        self._check_ns = min(self._until_ns, due_ns) if self.ns else due_ns if self._waits else NEVER
        self._timer.set(self._check_ns)

    def _check(self) -> None:
        """Prolong the extension if this node has stalled, or end it if its time is over."""
        now_ns = self._now_ns()
        needed_ns = min(STALL_FACTOR * (now_ns - self._check_ns), MAX_EXTENSION_NS)
        if self.ns > MAX_EXTENSION_NS and now_ns >= self._excess_until_ns:
            self._lower(MAX_EXTENSION_NS)
        if needed_ns >= MIN_EXTENSION_NS:
            self.extend(needed_ns)
        elif self.ns and now_ns >= self._until_ns:
            self._lower(0)
        if self._waits:
            self._expect(now_ns - min(self._waits.values()))
        if self.ns:
            for listener in self.tick_listeners:
                listener()
        self._schedule_check(now_ns)

    def _lower(self, extension_ns: int) -> None:
        self.ns = extension_ns
        for listener in self.end_listeners:
            listener()
