"""Makes large requests wait in their sockets while a node holds much undispatched input.

A request frees its memory only once it is complete. So whatever the node holds, it keeps reading one large
request and a few medium ones. A sender that falls silent loses that turn.
"""

from dataclasses import dataclass

from comity.node.clients.connection import Connection
from comity.node.clients.waits import INPUT_ROOM, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.request_memory import MEDIUM_BYTES, SMALL_BYTES, Use
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

COPIES = 6
"""Reading slows down at the share of commands divided by this, because replication copies each request."""
PAUSED_BYTES = 512 << 10
"""Two reads of a socket, which a sender may have delivered before it can be paused."""
MEDIUM_TURNS = 8
"""The number of medium requests that are read at a time."""
POLL_NS = 5 * MILLISECOND_NS
MAX_POLLS = 100
"""A turn ends after this many polls: in all for a medium request, and without input for a large one. Polls
are counted in place of time, because a node that is busy reads nothing.
"""


@dataclass(eq=False, slots=True)
class _Turn:
    is_medium: bool
    size_bytes: int
    polls: int = 0


class InputRoom:
    """The connections with much undispatched input, and those that wait to send more."""

    def __init__(self, context: NodeContext, waits: Waits) -> None:
        self._context, self._waits = context, waits
        self._holders: dict[Connection, None] = {}
        self.waiting: dict[Connection, None] = {}
        """The paused senders, oldest first."""
        self._turns: dict[Connection, _Turn] = {}
        """The senders that are read although there is no room."""
        self._is_full = False
        self._timer = context.timers.register(TimerId.INPUT_ROOM, self._poll)
        context.memory.track(Use.COMMANDS, self._held_bytes)

    def _held_bytes(self) -> int:
        return sum([each.buffered_bytes for each in self._holders])

    def _measure(self) -> None:
        context = self._context
        limit = min(context.bounds.waiting_bytes // 2, context.memory.share(Use.COMMANDS) // COPIES)
        self._is_full = self._held_bytes() > limit

    def record_and_check(self, connection: Connection, uncounted_bytes: int) -> bool:
        """Record that a connection has buffered more input. Return whether it must be refused, because
        waiting has not kept the input within its limit, as when senders stop in the middle of their requests.
        """
        self._holders[connection] = None
        self._holders = {each: None for each in self._holders if each.buffered_bytes > uncounted_bytes}
        self._measure()
        if not self._is_full:
            return False
        # Senders that were paused at once, as for a hung shard, must not get others refused.
        sizes = [
            size
            for each in self._holders
            if (size := each.buffered_bytes) > PAUSED_BYTES or not each.input.paused
        ]
        context = self._context
        total = sum(sizes) - context.request_limits.extra_bytes
        return total > min(context.bounds.waiting_bytes, context.memory.limit_bytes + max(sizes, default=0))

    def holds(self, connection: Connection) -> bool:
        """Return whether to stop reading a large request or transaction. If so, put its sender in line."""
        size, is_medium = _unfinished_bytes(connection), _is_medium(connection)
        if (turn := self._turns.get(connection)) is not None:
            if turn.size_bytes <= size and is_medium >= turn.is_medium:
                if size > turn.size_bytes and not turn.is_medium:
                    turn.polls = 0
                turn.size_bytes = size
                return False
            del self._turns[connection]
        if not self._is_full or (connection.multi.size_bytes and size <= PAUSED_BYTES):
            self._end_wait(connection)
            return False
        self.waiting[connection] = None
        self._waits.begin(connection, INPUT_ROOM)
        self._call_next()
        self._timer.advance(self._context.now_ns + POLL_NS)
        return connection in self.waiting

    def leave(self, connection: Connection) -> None:
        """Take a sender out of line, or end its turn."""
        self._end_wait(connection)
        self._turns.pop(connection, None)

    def remove(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._holders.pop(connection, None)
        self.leave(connection)

    def _poll(self) -> None:
        for connection, turn in list(self._turns.items()):
            turn.polls += 1
            if turn.polls > MAX_POLLS or _unfinished_bytes(connection) < max(1, turn.size_bytes):
                del self._turns[connection]
        for connection in [each for each in self.waiting if _unfinished_bytes(each) <= SMALL_BYTES]:
            self._end_wait(connection)  # Its queue held the rest of its transaction.
        self._measure()
        self._call_next()
        self._timer.set(self._context.now_ns + POLL_NS if self.waiting or self._turns else NEVER)

    def _call_next(self) -> None:
        called = list(self.waiting)
        if self._is_full:
            medium_turns = sum([turn.is_medium for turn in self._turns.values()])
            has_large_turn = len(self._turns) > medium_turns
            if has_large_turn and medium_turns >= MEDIUM_TURNS:
                return
            called = list(filter(_is_medium, called))[: MEDIUM_TURNS - medium_turns]
            large = [] if has_large_turn else [each for each in self.waiting if not _is_medium(each)]
            if large:  # The one that holds most frees most. Among the others, the oldest is first.
                called.append(max(large, key=lambda each: _unfinished_bytes(each) // MEDIUM_BYTES))
            self._turns |= {each: _Turn(_is_medium(each), _unfinished_bytes(each)) for each in called}
        for connection in called:
            self._end_wait(connection)

    def _end_wait(self, connection: Connection) -> None:
        self.waiting.pop(connection, None)
        self._waits.end(connection, INPUT_ROOM)


def _unfinished_bytes(connection: Connection) -> int:
    """Return the size of the input that cannot run until more arrives."""
    queued = connection.queue_bytes if connection.queue and connection.multi.commands is not None else 0
    return connection.input.partial_bytes + connection.multi.size_bytes + queued


def _is_medium(connection: Connection) -> bool:
    return connection.multi.commands is None and connection.input.parser.expected_bytes <= MEDIUM_BYTES
