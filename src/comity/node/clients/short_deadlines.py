"""Answers the clients whose library would give up before the request deadline, and send the command again.

Such a library waits for one reply at a time, so its timeout counts from its last input or our last output. If
that time is about to pass, the node answers all the client's commands with errors. It skips those that have
not started. The others continue, and their real replies are discarded.

Executors know nothing of this. So it holds wherever a command waits and however its deadline is extended, and
costs a command nothing. The price is that a write which has started is always reported as indeterminate, even
if its group knows that it had no effect.

A node that was frozen for a whole deadline cannot tell how long its next input has lain in the sockets. The
clients may have sent it again elsewhere, so the node rejects the writes in it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice, takewhile

from comity.formats.skipped_requests import SkippedRequest
from comity.node.clients.command_info import LOCAL, READ, CommandIndex, without_once
from comity.node.clients.connection import Connection
from comity.node.clients.waits import AFTER_FREEZE, PAUSED, SLOW_READER, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import INDETERMINATE, NOT_SERVED_IN_TIME
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RESENDS_AFTER_MS = {b"jedis": 2000, b"redis-rb": 1000}
"""The default timeout of each library that resends before the default request deadline, by its LIB-NAME.
Redisson resends after 3 s, but sends no name.
"""
REQUESTED_WAITS = frozenset({"wait", "waitaof"})
"""The commands without the `blocking` flag in which the client chooses how long to wait."""
MARGIN_MS = 500
MIN_DEADLINE_MS = 1500
"""An election must fit into a deadline."""
CHECK_INTERVAL_NS = 200 * MILLISECOND_NS
"""A deadline can end this much late, because output is noticed only at a check. It is below `MARGIN_MS`."""
CATCH_UP_NS = 50 * MILLISECOND_NS
"""After a freeze, the node has read its sockets within this time."""


def deadline_ns_of(library: bytes) -> int:
    """Return a library's deadline, or 0 if it has none of its own. Frameworks add `(their name)` to it."""
    timeout_ms = RESENDS_AFTER_MS.get(library.partition(b"(")[0], 0)
    return timeout_ms and max(MIN_DEADLINE_MS, timeout_ms - MARGIN_MS) * MILLISECOND_NS


@dataclass(eq=False)
class _Client:
    deadline_ns: int
    sent_bytes: int = 0
    served_ns: int = 0
    """When the client last got output, or was last seen in a wait that has no deadline."""
    answered_until: int = 0
    """The value that `Connection.answered_commands` has once all discarded replies have been produced."""


@dataclass(eq=False)
class ShortDeadlines:
    """The clients of one node that have named a library of `RESENDS_AFTER_MS`."""

    context: NodeContext
    command_index: CommandIndex
    waits: Waits
    connections_to_flush: list[Connection]
    close: Callable[[Connection], None]
    _clients: dict[Connection, _Client] = field(default_factory=dict)
    _held: list[Connection] = field(default_factory=list)
    """The clients in the wait `AFTER_FREEZE`, which lasts until the next check."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.SHORT_DEADLINES, self._check_all)
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._is_enabled = self.context.settings.text("comity-short-deadlines") == "yes"
        for connection in self._clients:
            connection.use_short_deadline(self._is_enabled)
        if self._clients:
            self._timer.advance(self.context.now_ns)

    def on_named(self, connection: Connection) -> None:
        """Adopt the library that a client has named. An internal connection has no deadline of its own."""
        deadline_ns = deadline_ns_of(connection.options.library.get(b"LIB-NAME", b""))
        if deadline_ns and connection.number > 0:
            self._clients.setdefault(connection, _Client(deadline_ns)).deadline_ns = deadline_ns
            self._timer.advance(self.context.now_ns + CHECK_INTERVAL_NS)
        else:
            self.remove(connection)
        connection.use_short_deadline(self._is_enabled and connection in self._clients)

    def remove(self, connection: Connection) -> None:
        """Forget a client."""
        self._clients.pop(connection, None)

    def hold_if_frozen(self) -> bool:
        """If the node has just been frozen, hold the clients' input and return True. Call this before the
        first input after a gap.
        """
        gap_ns = self.context.now_ns - self._timer.deadline_ns + CHECK_INTERVAL_NS
        if gap_ns < MIN_DEADLINE_MS * MILLISECOND_NS or not self._is_enabled:
            return False
        self._held += self._clients
        for connection in self._clients:
            self.waits.begin(connection, AFTER_FREEZE)
        self._timer.set(self.context.now_ns + CATCH_UP_NS)
        return True

    def _release_held(self) -> None:
        held, self._held = self._held, []
        for connection in held:
            client = self._clients.get(connection)
            if client is not None and any(map(self._may_write, connection.queue)):
                self._check(connection, client, is_late=True)
            self.waits.end(connection, AFTER_FREEZE)

    def _check_all(self) -> None:
        if self.hold_if_frozen():
            return
        self._timer.set(NEVER)
        self._release_held()
        if self._clients and self._is_enabled:
            self._timer.set(self.context.now_ns + CHECK_INTERVAL_NS)
            for connection in [each for each in self._clients if each.outstanding or each.queue]:
                self._check(connection, self._clients[connection])

    def _check(self, connection: Connection, client: _Client, is_late: bool = False) -> None:
        now_ns = self.context.now_ns
        if client.sent_bytes != connection.sent_bytes:
            client.sent_bytes, client.served_ns = connection.sent_bytes, connection.last_served_ns
        discarded = max(0, client.answered_until - connection.answered_commands)
        due_ns = max(client.served_ns, connection.last_input_ns) + client.deadline_ns
        if self._is_exempt(connection, discarded):
            client.served_ns = now_ns
        elif now_ns < due_ns and not is_late:
            self._timer.advance(due_ns)
        else:
            client.answered_until = connection.answered_commands + self._answer_all(connection, discarded)

    def _is_exempt(self, connection: Connection, discarded: int) -> bool:
        """Return whether a client has asked to wait, wants no replies, or awaits a harmless node command
        with no write behind it.
        """
        if connection.suppressed_replies != discarded or connection.waits & (PAUSED | SLOW_READER):
            return True
        if discarded >= connection.outstanding:
            first = next(islice(connection.queue, discarded - connection.outstanding, None), None)
            return first is None or self._blocks(first)
        info = self.command_index.find(connection.last_command.encode())
        if info is None or connection.outstanding > 1:
            return False
        if info.may_block:
            return connection.runs_alone
        return self._awaits_node_command(connection) and (
            info.name in REQUESTED_WAITS or not any(map(self._may_write, connection.queue))
        )

    def _awaits_node_command(self, connection: Connection) -> bool:
        """Return whether the only outstanding command is one of the node's own, and changes no data."""
        info = self.command_index.find(connection.last_command.encode())
        is_harmless = info is not None and info.kind == LOCAL and not info.may_change_data
        return is_harmless and connection.outstanding == 1

    def _answer_all(self, connection: Connection, discarded: int) -> int:
        """Answer a client's commands up to the first that blocks. Return how many replies to discard."""
        is_read = connection.mode == READ and self._only_reads(connection.last_command.encode())
        error = NOT_SERVED_IN_TIME if is_read and connection.outstanding == 1 else INDETERMINATE
        errors = [error] * max(0, connection.outstanding - discarded)
        queue, start = list(connection.queue), max(0, discarded - connection.outstanding)
        keeps_state = not (errors and self._awaits_node_command(connection))
        for at, args in enumerate(takewhile(lambda each: not self._blocks(each), queue[start:]), start):
            keeps_state = keeps_state and self._keeps_state(args)
            if at >= len(queue) - connection.unobserved and not connection.may_have_executed(args):
                name = args.name if isinstance(args, SkippedRequest) else without_once(args)[0].upper()
                queue[at] = SkippedRequest(NOT_SERVED_IN_TIME, name)
                errors.append(NOT_SERVED_IN_TIME)
            else:
                errors.append(NOT_SERVED_IN_TIME if self._only_reads(args[0]) else INDETERMINATE)
        connection.answer_early(errors, queue)
        connection.schedule_flush(self.connections_to_flush)
        if not keeps_state:
            connection.hang_up()
            self.close(connection)
        return discarded + len(errors)

    def _blocks(self, args: list[bytes]) -> bool:
        info = self.command_index.find(args[0])
        return info is not None and info.may_block and info.blocks_with(args)

    def _may_write(self, args: list[bytes]) -> bool:
        info = self.command_index.find(args[0])
        return info is not None and (info.may_change_data or (info.kind != READ and info.accesses_data(args)))

    def _only_reads(self, name: bytes) -> bool:
        info = self.command_index.find(name)
        return info is not None and info.kind == READ

    def _keeps_state(self, args: list[bytes]) -> bool:
        """Return whether the next commands mean the same if this one fails. After MULTI or SELECT, which
        Redis never fails in this way, a client may carry on as if they had succeeded.
        """
        info = self.command_index.find(args[0])
        return info is None or info.accesses_data(args) or info.runs_script or info.name in ("ping", "exec")
