"""The table of a node's client connections, and the delivery of their replies in request order.

Groups and command handlers reply through it. The other direction is `comity.node.dispatch.client_input`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from comity.node.clients.audit import AuditTrail
from comity.node.clients.command_info import LOG, CommandIndex, CommandInfo
from comity.node.clients.connection import IDLE, NO_MORE, NOBODY, CommandGroup, Connection, Session
from comity.node.clients.idle import IdleReaper
from comity.node.clients.monitor import Monitor
from comity.node.clients.parked import ParkedClients
from comity.node.clients.pause import Pause
from comity.node.clients.rate_limits import RateLimiter
from comity.node.clients.trace_sampler import TraceSampler
from comity.node.clients.wording import reworded, reworded_within
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, MOVED
from comity.node.runtime.turn import Turn

READ_BYTES_PER_TURN = 8 << 20
"""The budget for read replies in one turn. It bounds the output held for a client that does not read it."""

HELD_BYTES_FREE = 64 << 10
"""Undispatched input up to this size per client does not count toward `NodeLimits.waiting_bytes`."""


class ClientManager:
    """All connections of one node."""

    def __init__(
        self,
        context: NodeContext,
        audit: AuditTrail,
        routes: CommandIndex,
        key_size: Callable[[bytes], int],
        on_tracked_reply: Callable[[Connection, list[list[bytes]], int], None],
    ) -> None:
        self.routes = routes
        self.on_tracked_reply = on_tracked_reply
        """Called when a client with CLIENT TRACKING is answered, with its commands and how many wrote."""
        self.context = context
        self.audit = audit
        self.bounds = context.bounds
        self.onlookers = Monitor(context, self.tell)
        self.pause = Pause(context, self._resumes)
        self.limits = RateLimiter(context, self._go_on_reading)
        self.connections: dict[int, Connection] = {}
        self.silence = IdleReaper(context, self.connections, self.close, self._busy)
        self.resumable: dict[int, Connection] = {}
        """The connections that may be able to dispatch more commands, or to resume reading."""
        self._deferred: dict[int, Connection] = {}
        """The connections that become resumable in the next turn."""
        self.read_bytes = 0
        """The size of the replies produced synchronously in this turn."""
        self._holding: dict[int, Connection] = {}
        """The connections that exceeded `HELD_BYTES_FREE` at the last check."""
        self._touched: list[Connection] = []
        self.held = ParkedClients(context, self._resumes, self.answer)
        self.traced = TraceSampler(context, self.held.since_ns, key_size)
        self._after_much = False
        """Whether the previous turn used up its read budget and deferred a connection."""
        self._unpause: list[int] = []

    # -- connections

    def remove(self, number: int) -> None:
        """Release everything that is held for a closed connection."""
        connection = self.connections.pop(number, None)
        if connection is not None:
            connection.closed = True
            self.limits.left(connection.address)
            self.silence.end(number)
            self.context.metrics.received_bytes += connection.received_bytes
            self.context.metrics.sent_bytes += connection.sent_bytes
            for part in connection.partings:
                part(connection)
            self.traced.gone(connection)
            connection.forget()
            self.resumable.pop(number, None)
            self._deferred.pop(number, None)
            self._holding.pop(number, None)

    def close(self, connection: Connection) -> None:
        """Close a connection once its outstanding commands are answered. Queued commands are discarded."""
        connection.closing = True
        connection.forget()
        if not connection.outstanding:
            self._touch(connection)

    def holds_too_much(self, connection: Connection) -> bool:
        """Return whether all clients' undispatched input exceeds the limit, now that `connection`
        sent more.
        """
        self._holding[connection.number] = connection
        self._holding = {
            number: each for number, each in self._holding.items() if each.held_bytes > HELD_BYTES_FREE
        }
        return sum(each.held_bytes for each in self._holding.values()) > self.bounds.waiting_bytes

    def defer(self, connection: Connection) -> None:
        """Suspend a connection until the next turn, when the I/O driver has reported any backpressure."""
        connection.deferred = True
        self._deferred[connection.number] = connection

    def resume_reading(self, connection: Connection) -> None:
        """Tell the I/O driver, in the next turn, to read from a paused connection again."""
        connection.paused = False
        self._unpause.append(connection.number)

    @property
    def must_reply_first(self) -> bool:
        """Whether pending replies must be sent before another turn with many reads begins."""
        return self._after_much and bool(self._touched)

    # -- replies

    def answer(self, connection: Connection, reply: bytes, refused: CommandInfo | None = None) -> None:
        """Reply to a command immediately. The connection must have no earlier command outstanding.

        Pass the command as `rejected` if it was rejected before execution.
        """
        connection.commands += 1
        if connection.silent:
            connection.silent -= 1
            return
        if reply[:1] == b"-":
            self.context.metrics.error(reply)
            name = refused.name if refused else connection.command
            self.traced.failed(connection, name, self.context.now_ns, reply)
            if refused:
                refused.rejected += 1
            elif route := self.routes.find(connection.command.encode()):
                route.failed += 1
            # Only real clients get reworded errors. Peers compare the original bytes.
            if connection.number in self.connections:
                reply = reworded(reply)
        tracking = connection.tracking
        if tracking is not None and connection.queued is None and not connection.command.startswith("client"):
            tracking.said = None  # CLIENT CACHING applies to one command only.
        connection.output.append(reply)
        if connection.behind:
            self._catch_up(connection)
        self.read_bytes += len(reply)
        if self.read_bytes >= READ_BYTES_PER_TURN:
            self.defer(connection)
        self._touch(connection)

    def tell(self, connection: Connection, message: bytes) -> None:
        """Send an out-of-band message, which may overtake the replies to outstanding commands."""
        if not (connection.closed or connection.closing):
            connection.output.append(message)
            self._touch(connection)

    def _catch_up(self, connection: Connection) -> None:
        """Send the push messages that were waiting for a reply."""
        connection.output += connection.behind
        connection.behind = []

    def _resumes(self, connection: Connection) -> None:
        self.resumable[connection.number] = connection

    def _busy(self, connection: Connection) -> bool:
        """Return whether a client is waiting for a reply, subscribed or monitoring."""
        return bool(
            connection.outstanding or connection.listens or connection.number in self.onlookers.monitors
        )

    def _go_on_reading(self, number: int) -> None:
        """Resume a connection whose rate limit delay has passed."""
        connection = self.connections.get(number)
        if connection is not None:
            connection.paced = False
            self.resumable[number] = connection

    def deliver(self, runs: Sequence[CommandGroup], replies: list[bytes]) -> None:
        """Deliver the replies to several requests. `replies` has one item for each command, in order."""
        position = 0
        now = self.context.now_ns
        metrics, slow_ns = self.context.metrics, self.onlookers.least_ns
        failed = self._count_errors(replies)
        if runs:
            # Observe the whole batch once, with the latency of its oldest request.
            of_group = metrics.of_group(runs[0].connection.served)
            of_group.observe(now - runs[0].arrived_ns, len(replies))
            of_group.failed += sum([reply[:1] == b"-" for reply in replies]) if failed else 0
        route, histogram = None, metrics.sync
        for run in runs:
            start, position = position, position + run.count
            if run.done:
                continue
            run.done = True
            given = replies[start:position] if len(runs) > 1 else replies
            if run.finish is not None:
                finished = run.finish(given)
                if finished is None:
                    continue
                given = finished
            connection = run.connection
            connection.outstanding -= run.count
            connection.commands += run.count
            if (
                failed or run.finish is not None or run.route.nests
            ) and connection.number in self.connections:
                given = list(map(reworded_within if run.route.nests else reworded, given))
            if not connection.importing:  # Commands that nodes send each other are not client traffic.
                took_ns = now - run.arrived_ns
                if run.route is not route:
                    route = run.route
                    histogram = metrics.histogram(route.name)
                histogram.observe(took_ns, run.count)
                if failed and given[0][:1] == b"-":
                    run.route.failed += 1
                    if not run.behind:
                        self.traced.failed(connection, run.route.name, run.arrived_ns, given[0])
                if took_ns >= slow_ns and not connection.part:
                    self.onlookers.took(run, took_ns)
                    self.traced.slow(run)
            if not connection.closed:
                connection.output += given if not connection.silent else _heard(connection, given)
                if connection.behind:
                    self._catch_up(connection)
                if connection.tracking is not None:
                    self.on_tracked_reply(connection, run.commands, run.count if run.mode == LOG else 0)
                self._answered(connection)

    def deliver_error(self, runs: Sequence[CommandGroup], error: bytes) -> None:
        """Reply with the same error to every command of these requests."""
        for run in runs:
            if run.done:
                continue
            # The reads behind a failed write can no longer rely on it for freshness.
            run.connection.covered = 0
            self.deliver([run], [error] * run.count)

    def answer_reads(self, connection: Connection, commands: list[list[bytes]], replies: list[bytes]) -> None:
        """Deliver the replies to reads served synchronously, and requeue the reads that have no reply."""
        self.context.metrics.local_reads += len(commands)
        self.read_bytes += sum(map(len, replies))
        connection.commands += len(replies)
        if self._count_errors(replies) and connection.number in self.connections:
            replies = list(map(reworded, replies))
        connection.output += replies if not connection.silent else _heard(connection, replies)
        if connection.tracking is not None:
            self.on_tracked_reply(connection, commands[: len(replies)], 0)
        self._touch(connection)
        if len(replies) < len(commands):
            self._put_back(connection, commands[len(replies) :])

    def hand_back(self, connection: Connection, commands: list[list[bytes]]) -> None:
        """Requeue outstanding reads that were not executed, for a later turn."""
        if commands:
            connection.outstanding -= len(commands)
            if not connection.outstanding:
                connection.mode = IDLE
            self._put_back(connection, commands)

    def _put_back(self, connection: Connection, commands: list[list[bytes]]) -> None:
        if connection.closed or connection.closing:
            if not connection.outstanding:
                self._touch(connection)
            return
        whole, connection.whole = connection.whole, None
        connection.queue.extendleft(reversed(commands) if whole is None else [whole])
        # Requeued reads need no new ReadIndex round, unless `reset_covered_reads` is called meanwhile.
        known = whole is None and connection.number in self.connections
        connection.covered = len(commands) if known else 0
        self.defer(connection)

    def put_back(self, runs: Sequence[CommandGroup], first: bool = False) -> None:
        """Requeue unexecuted requests whose keys may have moved, so that they are routed again.

        Internal and proxied requests get an error instead. For `first`, see `requeue_commands`.
        """
        commands: dict[int, list[list[bytes]]] = {}
        connections: dict[int, Connection] = {}
        for run in runs:
            if run.done:
                continue
            if run.finish is not None:
                self.deliver([run], [HELD] * run.count)
                continue
            connection = run.connection
            if connection.relayed != NOBODY:
                connection.relayed = NO_MORE
                self.deliver(
                    [run], [MOVED] * run.count
                )  # The proxying node keeps its client waiting and retries.
                continue
            run.done = True
            connections[id(connection)] = connection
            commands.setdefault(id(connection), []).extend(run.commands)
        for key, connection in connections.items():
            self.return_to(connection, commands[key], first=first)

    def return_to(
        self, connection: Connection, commands: list[list[bytes]], first: bool = False, hold: bool = False
    ) -> None:
        """Return outstanding commands to the head of their connection's queue.

        With `first`, they stay ahead of commands that are requeued later. With `hold`, the connection is
        parked instead of retrying immediately.
        """
        connection.outstanding -= len(commands)
        connection.covered = 0
        whole, connection.whole = connection.whole, None
        if not (connection.closed or connection.closing):
            at = connection.returned
            for command in commands if whole is None else [whole]:
                connection.queue.insert(at, command)
                at += 1
            if first:
                connection.returned = at
        self._answered(connection)
        if hold and connection.queue:
            self.resumable.pop(connection.number, None)
            self.held.hold(connection)

    def left(self, served: int, replica: Session) -> None:
        """Advance all sessions to the state of a replica that stops serving its group.

        The replicas that take over may have applied less than clients have already seen here.
        """
        for connection in self.connections.values():
            replica.advance_session(connection)
            if connection.outstanding and connection.served == served:
                connection.arrived()  # Settle an earlier retired replica before replacing it.
                connection.leaving = replica

    def uncover(self) -> None:
        """Make all queued reads use ReadIndex again, after a group's state was replaced or
        keyspaces changed.
        """
        for connection in self.connections.values():
            connection.covered = 0

    def _count_errors(self, replies: list[bytes]) -> bool:
        """Count the error replies in the metrics, and return whether there were any."""
        found = False
        for reply in replies:
            if reply[0] == 45:  # b"-"
                self.context.metrics.error(reply)
                found = True
        return found

    def _answered(self, connection: Connection) -> None:
        if not connection.outstanding:
            connection.mode = IDLE
            connection.whole = connection.reading = None
            connection.returned = 0
            if connection.queue or connection.paused or connection.refused is not None:
                self.resumable[connection.number] = connection
        elif connection.paused:
            self.resumable[connection.number] = connection
        self._touch(connection)

    def _touch(self, connection: Connection) -> None:
        if not connection.touched:
            connection.touched = True
            self._touched.append(connection)

    @property
    def restless(self) -> bool:
        """Whether the next turn has work to do for clients."""
        return bool(self._touched or self.resumable or self._deferred or self._unpause)

    def collect(self, turn: Turn) -> None:
        """Move pending replies, closes and resumes into `turn`, and reset the per-turn state."""
        for connection in self._touched:
            connection.touched = False
            if connection.trace is not None:
                self.traced.answered(connection)
            if connection.closed:
                continue
            if connection.answered is not None:
                connection.answered()
                continue
            output = connection.output
            if output:
                data = output[0] if len(output) == 1 else b"".join(output)
                connection.sent_bytes += len(data)
                turn.replies.append((connection.number, data))
                connection.output = []
            if connection.closing and not connection.outstanding:
                turn.close.append(connection.number)
        self._touched.clear()
        self.read_bytes = 0
        self._after_much = bool(self._deferred)
        if self._deferred:
            for connection in self._deferred.values():
                connection.deferred = False
            self.resumable.update(self._deferred)
            self._deferred.clear()
        if self._unpause:
            turn.resume, self._unpause = self._unpause, []

    def check(self) -> None:
        """Assert the invariants of all connections."""
        for connection in self.connections.values():
            assert connection.outstanding >= 0, f"connection {connection.number} was answered too often"
            assert connection.outstanding or connection.mode == IDLE, (
                f"connection {connection.number} waits for nothing in mode {connection.mode}"
            )


def _heard(connection: Connection, replies: list[bytes]) -> list[bytes]:
    """Return `replies` without those that the client suppressed with CLIENT REPLY."""
    unwanted = min(connection.silent, len(replies))
    connection.silent -= unwanted
    return replies[unwanted:]
