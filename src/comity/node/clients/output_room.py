"""Makes large reads wait while a node's output buffers are full, so that their clients need not be dropped.

The size of a reply is known only once it exists. A read has no effect, so its reply is discarded and the read
runs again when its turn comes. Other commands `reserve` room before they start.

Small replies are never held up. Medium ones pass the line while a reserve
lasts, and only a part of what remains of it goes to each, so a smaller one still fits.
"""

from collections import Counter
from collections.abc import Mapping

from comity.node.clients.connection import Connection
from comity.node.clients.waits import IN_LINE, OUTPUT_ROOM, STOPS_DISPATCH, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.request_memory import MEDIUM_BYTES, SMALL_BYTES, Use
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

RESERVE_DIVISOR = 2
"""The reserve is the limit divided by this."""
RESERVE_PARTS = 4
"""One client may take what remains of the reserve, divided by this."""
POLL_NS = 10 * MILLISECOND_NS
"""While clients wait, the interval at which the room is examined."""
TURN_NS = 2 * SECOND_NS
"""Room is kept this long for a read whose turn has come. Its shard may have stopped meanwhile."""


class OutputRoom:
    """The connections whose reads wait for other clients to take their replies."""

    def __init__(self, context: NodeContext, waits: Waits) -> None:
        self._context, self._waits = context, waits
        self.is_full = False
        """Whether the replies to reads must pass `admits`."""
        self.waiting: dict[int, tuple[Connection, int]] = {}
        """Each waiting connection and the size of its replies, by connection number, oldest first."""
        self._called: dict[int, tuple[int, int]] = {}
        """The connections whose turn has come, each with the size of its replies and the end of its turn."""
        self._expected: dict[int, tuple[Connection, int, int]] = {}
        """The connections that have reserved room, each with its size and the end of the reservation."""
        self.is_overdrawn = False
        """Whether unexpected replies exceed the whole account, even without those of the largest holder."""
        self._unsent: dict[int, int] = {}
        self._unsent_bytes = 0
        self._unmeasured_bytes = 0
        """The replies to called connections that may not have reached the I/O driver yet."""
        self._in_reserve: set[int] = set()
        """The connections whose replies have passed the line. They take no room from it."""
        self._free_bytes = self._reserve_bytes = 0
        self._timer = context.timers.register(TimerId.OUTPUT_ROOM, self._call_next)
        context.memory.track(Use.REPLIES, lambda: self._unsent_bytes)

    @property
    def limit_bytes(self) -> int:
        """The size of all unsent replies above which large reads wait."""
        context = self._context
        limit = min(context.bounds.output_bytes, context.memory.share(Use.REPLIES))
        return limit + context.request_limits.extra_bytes

    def is_called(self, number: int) -> bool:
        """Return whether a connection has waited, and room is kept for its replies."""
        return number in self._called

    def admits(self, number: int, reply_bytes: int) -> bool:
        """Return whether a connection may be given replies of this size now."""
        if self._called.pop(number, None):
            self._unmeasured_bytes += reply_bytes
        elif reply_bytes <= SMALL_BYTES:
            return True
        elif self.waiting or self._free_bytes < 0:
            if reply_bytes > min(MEDIUM_BYTES, self._reserve_bytes // RESERVE_PARTS):
                return False
            self._in_reserve.add(number)
            return True
        self._in_reserve.discard(number)
        return True

    def reserve(self, connection: Connection, reply_bytes: int) -> bool:
        """Keep room for the replies to the commands that a connection starts next. Return False if it has
        to `wait`.
        """
        number = connection.number
        if not self.is_called(number):
            self._call_next()
        if self._called.pop(number, None) is None and (
            self.is_overdrawn or not self.admits(number, reply_bytes)
        ):
            return False
        self._expected[number] = connection, reply_bytes, self._context.now_ns + TURN_NS
        return True

    def wait(self, connection: Connection, reply_bytes: int) -> None:
        """Suspend a connection until there is room."""
        self._waits.begin(connection, OUTPUT_ROOM)
        self.waiting[connection.number] = connection, reply_bytes
        self.is_full = True
        self._timer.advance(self._context.now_ns + POLL_NS)

    def remove(self, number: int) -> None:
        """Forget a closed connection."""
        self.waiting.pop(number, None)
        self._called.pop(number, None)
        self._expected.pop(number, None)

    def on_measured(self, unsent: Mapping[int, int]) -> None:
        """Record the memory that the I/O driver holds for the replies of each connection, by number."""
        self._unsent = dict(unsent)
        memory, largest = self._context.memory, max(unsent.values(), default=0)
        memory.note_size(largest)
        self.is_overdrawn = (
            sum(unsent.values()) - largest > memory.limit_bytes + self._context.request_limits.extra_bytes
        )
        self._in_reserve &= unsent.keys() | self._expected.keys()
        self._call_next()

    def _call_next(self) -> None:
        """Resume connections until they would use up the room."""
        now_ns, limit = self._context.now_ns, self.limit_bytes
        self._called = {number: turn for number, turn in self._called.items() if turn[1] > now_ns}
        self._unsent_bytes = sum(self._unsent.values())
        held = Counter(self._unsent)
        for number, (connection, size, until_ns) in list(self._expected.items()):
            pending = sum(map(len, connection.output)) + (size if _expects_replies(connection) else 0)
            if pending and now_ns < until_ns:
                held[number] += pending
            else:
                del self._expected[number]
        reserved = sum([held[number] for number in self._in_reserve])
        self._reserve_bytes = limit // RESERVE_DIVISOR - reserved
        promised = self._unmeasured_bytes + sum([size for size, _ in self._called.values()])
        self._free_bytes, self._unmeasured_bytes = limit - (held.total() - reserved) - promised, 0
        while self.waiting and self._free_bytes >= 0 and not self.is_overdrawn:
            connection, reply_bytes = self.waiting.pop(next(iter(self.waiting)))
            self._called[connection.number] = reply_bytes, now_ns + TURN_NS
            self._free_bytes -= reply_bytes
            self._waits.end(connection, OUTPUT_ROOM)
        self.is_full = bool(self.waiting or self._called) or held.total() > limit
        if not self.is_full:
            self._in_reserve.clear()
        self._timer.set(
            now_ns + POLL_NS if self.waiting or self._called or (self.is_full and self._expected) else NEVER
        )

    @property
    def needs_measuring(self) -> bool:
        """Whether the I/O driver must call `on_measured` even if it holds no replies."""
        return self.is_full or bool(self._unsent)


def _expects_replies(connection: Connection) -> bool:
    """Return whether the commands for which a connection has reserved room are running, or about to."""
    is_stopped = connection.waits & STOPS_DISPATCH & ~IN_LINE
    is_ready = connection.queue and connection.position < connection.forecast.end and not is_stopped
    return bool(connection.outstanding or is_ready)
