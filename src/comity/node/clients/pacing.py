"""Makes clients with much work take turns, so that queues and event-loop turns stay short.

Such a client waits in one of two kinds of line: for room in a group's `AdmissionWindow`, or for time on the
event loop. Meanwhile little of its input is parsed, and no more is read. A light client, which has only a few
small commands, passes both lines.

Once the lines for windows hold many bytes, large requests stay in their sockets. A slow line does that only
to the requests for its own group.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice

from comity.node.clients.admission_window import AdmissionWindow
from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.clients.waits import FULL_LINE, IN_LINE, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.request_memory import Use
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

LIGHT_COMMANDS = 4
LIGHT_BYTES = 8 << 10
"""A client whose unanswered commands are within both limits is light."""
SLICE_NS = 10 * MILLISECOND_NS
"""The time in one turn after which no further client leaves the line for the event loop."""
PARSE_AHEAD_BYTES = 512 << 10
"""The input that all waiting clients together parse at a time. Parsed commands take ten times the memory."""
SWEEP_INTERVAL_NS = 100 * MILLISECOND_NS
"""While clients wait for a window, the interval of a search for requests that ended without a reply."""
SLOW_LINE_NS = 500 * MILLISECOND_NS
"""The line for a window is slow if its first client has waited this long."""
READERS_PER_SWEEP = 8
"""How many unread requests are continued at each of those searches, in case no line advances."""

_Grant = tuple[AdmissionWindow, int, int, int, int]
"""An admitted request: its window, its commands, its bytes, its size in the window, and its time."""


class Pacing:
    """The lines of one node. Waking the head of a line asks for a turn in which `call_next` runs."""

    def __init__(self, context: NodeContext, waits: Waits) -> None:
        self._context = context
        self._waits = waits
        self.windows: dict[int, AdmissionWindow] = {}
        """The window of each group, by scheduling key."""
        self._window_lines: dict[AdmissionWindow, deque[tuple[Connection, int, int]]] = {}
        """The clients that wait for each window, with their bytes and arrival time. No line is empty."""
        self.loop_line: deque[Connection] = deque()
        """The clients that wait for time on the event loop."""
        self.waiting = 0
        """The number of clients in all lines."""
        self.spent_ns = 0
        """The time that clients other than light ones have taken in this turn."""
        self.reads_per_slice = NEVER
        """How many reads fit into `SLICE_NS`, judging by the last ones that were timed."""
        self.with_unparsed_input: set[int] = set()
        """The numbers of the connections that have `Connection.input.unparsed` input."""
        self._grants: dict[Connection, deque[_Grant]] = {}
        self._called: Connection | None = None
        """The client that has just left the head of a window's line, and may start one request."""
        self._admitted_bytes = self._queued_bytes = 0
        self._unread: dict[Connection, int] = {}
        """The clients whose large request is not read any further for now, with the key of its group."""
        self._max_queued_bytes = min(context.bounds.waiting_bytes, context.bounds.input_bytes) // 16
        self._unit_bytes = max(1, context.bounds.batch_bytes // context.bounds.batch_commands)
        self._timer = context.timers.register(TimerId.PACING, self._sweep)
        context.memory.track(Use.COMMANDS, lambda: self._admitted_bytes)

    @staticmethod
    def is_light(connection: Connection) -> bool:
        """Return whether a client with queued commands may pass the lines."""
        return (
            len(connection.queue) + connection.outstanding <= LIGHT_COMMANDS
            and connection.queue_bytes <= LIGHT_BYTES
        )

    # -- windows

    def allowance(self, connection: Connection, group_key: int) -> int:
        """Return how many queued commands a client may start in a group. If none, put it in line."""
        if (window := self.windows.get(group_key)) is None:
            window = self._add_window(group_key)
        others = len(self._window_lines.get(window, ()))
        if self._has_room(window) and (not others or connection is self._called):
            self._called, count = None, len(connection.queue)
            return window.share(others) * count // max(count, connection.queue_bytes // self._unit_bytes) or 1
        if not connection.waits & IN_LINE:
            line = self._window_lines.setdefault(window, deque())
            line.append((connection, connection.queue_bytes, self._context.now_ns))
            window.queued_bytes += connection.queue_bytes
            self._queued_bytes += connection.queue_bytes
            self.waiting += 1
            self._waits.begin(connection, IN_LINE)
            connection.on_waited()
            self._timer.advance(self._context.now_ns + SWEEP_INTERVAL_NS)
        return 0

    def clients_in_line(self, group_key: int) -> list[tuple[Connection, int]]:
        """Return the open connections in a group's line, each with the time when it began to wait."""
        places = self._window_lines.get(self.windows[group_key], ()) if group_key in self.windows else ()
        return [(connection, since_ns) for connection, _, since_ns in places if not connection.closed]

    def _add_window(self, group_key: int) -> AdmissionWindow:
        """Create a group's window. Those without a measurement share one initial size, as they do the CPU."""
        window = self.windows[group_key] = AdmissionWindow(self._context.bounds.batch_commands)
        unmeasured = [each for each in self.windows.values() if not each.adjusted_ns]
        size = max(window.min_size, window.size // len(unmeasured))
        for each in unmeasured:
            each.size = min(each.size, size)
        return window

    def _has_room(self, window: AdmissionWindow) -> bool:
        is_node_full = self._admitted_bytes >= self._context.bounds.input_bytes // 4
        return window.has_room() and not (is_node_full and window.requests)

    def on_admitted(self, request: ClientRequest, group_key: int) -> None:
        """Count a request that was made from an `allowance`."""
        window, connection = self.windows[group_key], request.connection
        units = max(request.count, request.size // self._unit_bytes)
        window.used += units
        window.requests += 1
        self._admitted_bytes += request.size
        connection.pace.commands += request.count
        grant = window, request.count, request.size, units, self._context.timeout_extension.read_clock_ns()
        self._grants.setdefault(connection, deque()).append(grant)

    def release(self, connection: Connection) -> None:
        """Free the room of the requests that have ended, for a client that has `paced_commands`."""
        context, grants = self._context, self._grants[connection]
        while grants and connection.pace.commands - grants[0][1] >= connection.outstanding:
            window, count, size, units, admitted_ns = grants.popleft()
            if admitted_ns >= window.adjusted_ns:
                now_ns = context.timeout_extension.read_clock_ns()
                round_trips = [context.round_trip_ns.get(peer, 0) for peer in context.connected_peers]
                window.adjust(now_ns, now_ns - admitted_ns, max(round_trips, default=0))
            window.used -= units
            window.requests -= 1
            self._admitted_bytes -= size
            connection.pace.commands -= count
            if line := self._window_lines.get(window):
                self._waits.wake(line[0][0])
        if not grants:
            del self._grants[connection]

    def _sweep(self) -> None:
        for connection in list(self._grants):
            self.release(connection)
        for line in self._window_lines.values():
            self._waits.wake(line[0][0])
        self._read_more(READERS_PER_SWEEP)
        self._timer.set(self._context.now_ns + SWEEP_INTERVAL_NS if self._window_lines else NEVER)

    # -- input

    def parse_bytes(self) -> int:
        """Return how much of one client's input to parse at a time."""
        return max(LIGHT_BYTES, PARSE_AHEAD_BYTES // max(1, self.waiting, len(self.with_unparsed_input)))

    def try_to_hold_large_request(
        self, connection: Connection, group_key_of: Callable[[Connection], int]
    ) -> bool:
        """Return whether to stop reading a large request, because many bytes wait for windows already."""
        if self._queued_bytes <= self._max_queued_bytes:
            return False
        group_key = group_key_of(connection)
        if not (self._are_moving_lines_full() or self._is_behind_line(group_key)):
            return False
        self._unread[connection] = group_key
        self._waits.begin(connection, FULL_LINE)
        return True

    def _are_moving_lines_full(self) -> bool:
        """Return whether the lines that are not slow are enough to hold up all large requests."""
        since_ns = self._context.now_ns - SLOW_LINE_NS
        moving = [window.queued_bytes for window, line in self._window_lines.items() if line[0][2] > since_ns]
        return sum(moving) > self._max_queued_bytes

    def _is_behind_line(self, group_key: int) -> bool:
        """Return whether all lines together are full, and a request for this group would add to them."""
        is_full = self._queued_bytes > self._max_queued_bytes
        return is_full and self.windows.get(group_key) in self._window_lines

    # -- taking turns

    def is_loop_busy(self) -> bool:
        """Return whether a client that is not light has to `wait_for_loop`."""
        return bool(self.loop_line) or self.spent_ns >= SLICE_NS

    def wait_for_loop(self, connection: Connection) -> None:
        """Put a client in line for time on the event loop, unless it is in a line already."""
        if connection.waits & IN_LINE:
            return
        if not self.loop_line:
            self._waits.wake(connection)
        self.loop_line.append(connection)
        self.waiting += 1
        self._waits.begin(connection, IN_LINE)

    def call_next(self) -> Iterator[Connection]:
        """Take from the lines, one by one, the clients that may continue now."""
        while self.loop_line and self.spent_ns < SLICE_NS:
            yield self._leave(self.loop_line.popleft())
        for window, line in list(self._window_lines.items()):
            while line and self._has_room(window):
                connection, size, _ = line.popleft()
                window.queued_bytes -= size
                self._queued_bytes -= size
                if not line:
                    del self._window_lines[window]
                self._called = connection
                yield self._leave(connection)
                self._called = None
                self._read_more(2 if self._window_lines else len(self._unread))
                if self.spent_ns >= 4 * SLICE_NS:
                    break

    def _leave(self, connection: Connection) -> Connection:
        self.waiting -= 1
        self._waits.end(connection, IN_LINE, wakes=False)
        return connection

    def _read_more(self, count: int) -> None:
        """Continue with up to `count` of the unread requests that need not wait any longer."""
        if not self._unread or self._are_moving_lines_full():
            return
        free = (each for each, group_key in self._unread.items() if not self._is_behind_line(group_key))
        for connection in list(islice(free, count)):
            del self._unread[connection]
            self._waits.end(connection, FULL_LINE)

    def wake_heads(self) -> None:
        """Ask for another turn if a client in line could continue in it."""
        if self.loop_line:
            self._waits.wake(self.loop_line[0])
        for window, line in self._window_lines.items():
            if self._has_room(window):
                self._waits.wake(line[0][0])
