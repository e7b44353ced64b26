"""Selects the requests to trace: one in N, slow and failed ones, and those with a client-supplied parent.

Commands of comity's tools and optional handshakes are traced only with such a parent.

The same countdown also samples commands for hot key detection.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.descriptions import describe_command, describe_error, error_code
from comity.node.clients.hot_keys import KEY_SAMPLE_INTERVAL, HotKeys
from comity.node.clients.own_traffic import sender_of
from comity.node.clients.request import ClientRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.observe.log import EventRateLimiter
from comity.units import MILLISECOND_NS

SPARSE_ONE_IN, SPARSE_INTERVAL_NS = 1000, 250 * MILLISECOND_NS
"""If at most one command in this many is traced, the traces are also this far apart. Each takes its whole
batch off the fast path.
"""


def _only_queues(request: ClientRequest) -> bool:
    """Return whether a request opens or extends a transaction, whose trace context is kept for its EXEC."""
    if request.connection.multi.commands is None:
        return request.info.name == "multi"
    is_exec_once = request.info.name == "client" and request.commands[0][-1].upper() == b"EXEC"
    return not is_exec_once and request.info.name not in ("exec", "discard", "reset")


class TraceSampler:
    """Starts and ends the root spans of one node's client requests."""

    def __init__(
        self,
        context: NodeContext,
        parked_since: Callable[[Connection], int],
        key_size: Callable[[int, bytes], int],
    ) -> None:
        self.context = context
        self.tracer = context.tracer
        self.parked_since = parked_since
        """Returns when a connection's current command began to wait for migrating or locked keys, or 0 if it
        never waited.
        """
        self.hot_keys = HotKeys(context, key_size)
        self.countdown = 0
        """The commands left until `sample` must be called. The caller decrements it."""
        self._commands_since_trace = 0
        """The number of commands since the last sampled trace."""
        self._next_trace_ns = 0
        """The earliest time for the next sampled trace."""
        self._commands_since_key_sample = 0
        self._rate_limiter = EventRateLimiter()
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._trace_one_in = self.context.settings.number("comity-trace-one-in")
        self.countdown = self._countdown_start = self._next_trace_ns = 0

    def on_disconnect(self, connection: Connection) -> None:
        """End the span of a closed connection, if it has one."""
        self._end_span(connection, "client disconnected")

    def count_down(self, requests: list[ClientRequest]) -> None:
        """Count requests of one command each, whose connections are not traced, and sample those due."""
        while len(requests) >= self.countdown and requests:
            passed = max(self.countdown, 1)
            self.countdown -= passed
            self.sample(requests[passed - 1])
            requests = requests[passed:]
        self.countdown -= len(requests)

    def count_down_transactions(self, requests: list[ClientRequest], length: int) -> None:
        """Like `count_down`, for the EXECs of whole transactions of `length` commands, including MULTI and
        EXEC. A queued command may be sampled for its key, but a trace covers the transaction.
        """
        for request in requests:
            if length < self.countdown:
                self.countdown -= length
                continue
            queued = request.connection.executing_commands
            steps = [replace(request, info=info, commands=[args]) for info, args in queued]
            for step in (request, *steps, request):
                self.count_untraced(step)
            self.sample(request)

    def count_untraced(self, request: ClientRequest) -> None:
        """Count a request of one command that may be sampled for its key, but starts no trace."""
        self.countdown -= 1
        if self.countdown <= 0:
            self._restart_countdown(request)

    def _restart_countdown(self, request: ClientRequest) -> None:
        """Sample the keys that are due, and count down to the next key sample or trace."""
        passed, one_in = self._countdown_start - self.countdown, self._trace_one_in
        self._commands_since_trace += passed
        # Key sampling costs more than a trace, so a higher trace rate does not increase it. It counts
        # commands, not requests, or it would favour one part of a repeated pipeline.
        due, later = divmod(self._commands_since_key_sample + passed, KEY_SAMPLE_INTERVAL)
        if due:
            self.hot_keys.sample(request.connection, request.commands[-1 - later :: -KEY_SAMPLE_INTERVAL])
        self._commands_since_key_sample = later
        until_trace = one_in - self._commands_since_trace if self._commands_since_trace < one_in else one_in
        self.countdown = min(KEY_SAMPLE_INTERVAL - later, until_trace or KEY_SAMPLE_INTERVAL)
        self._countdown_start = self.countdown

    def sample(self, request: ClientRequest) -> None:
        """Before a request executes, count it for hot key detection if a sample is due, and start its span if
        it is to be traced.
        """
        connection = request.connection
        if self.countdown <= 0:
            self._restart_countdown(request)
        # Internal connections inherit the span of their client.
        if connection.number < 0:
            return
        self.on_reply(connection)  # The previous traced command may have been answered earlier in this turn.
        if connection.tracing.span is not None:
            request.follows_traced = True
            return
        if connection.tracing.parent is not None and _only_queues(request):
            return
        parent, connection.tracing.parent = connection.tracing.parent, None
        now_ns = self.context.now_ns
        due = 0 < self._trace_one_in <= self._commands_since_trace and now_ns >= self._next_trace_ns
        if due:
            self._commands_since_trace = 0
            if self._trace_one_in >= SPARSE_ONE_IN:
                self._next_trace_ns = now_ns + SPARSE_INTERVAL_NS
        if not due and parent is None:
            return
        args = request.commands[0] if request.commands else ()
        if parent is not None or not sender_of(connection, args):
            since_ns = self.parked_since(connection)
            span = self._begin_span(
                connection, request.info.label, args, since_ns or request.arrived_ns, parent
            )
            span.ends_at_answered_commands += connection.outstanding + request.count
            if since_ns:
                self.tracer.record("blocked", span.context, since_ns)

    def _begin_span(
        self,
        connection: Connection,
        name: str,
        args: Sequence[bytes],
        began_ns: int,
        parent: SpanContext | None = None,
    ) -> ActiveSpan:
        span = self.tracer.begin(name.upper(), parent, began_ns, client=connection.address or "local")
        if (command := describe_command(args, name)) != span.name:
            span.fields["command"] = command
        span.ends_at_answered_commands = connection.answered_commands
        connection.tracing.span = span
        connection.end_plain()
        return span

    def wants_slow(self) -> bool:
        """Return whether `on_slow` may trace a request now."""
        return not self._rate_limiter.is_exhausted("slow", self.context.now_ns)

    def on_slow(self, request: ClientRequest, info: CommandInfo | None = None) -> None:
        """Trace a slow request retroactively, subject to a rate limit. `info` overrides the request's own."""
        connection, commands = request.connection, request.as_sent or request.commands
        untraced = connection.tracing.span is None and connection.number >= 0 and not connection.closed
        args, began_ns = commands[0] if commands else (), request.arrived_ns - request.earlier_ns
        if untraced and not sender_of(connection, args) and self._may_trace("slow"):
            self._begin_span(connection, (info or request.info).label, args, began_ns)

    def on_error(
        self, connection: Connection, name: str, began_ns: int, reply: bytes, args: Sequence[bytes]
    ) -> None:
        """Mark the connection's span as failed. If it has none, start one if the client supplied a parent
        span or the rate limit allows it.
        """
        span = connection.tracing.span
        if span is not None and connection.answered_commands > span.ends_at_answered_commands:
            self._end_span(connection)  # It belongs to a command that was answered earlier in this turn.
        if connection.tracing.span is None:
            parent, connection.tracing.parent = connection.tracing.parent, None
            if connection.number < 0 or connection.closed:
                return
            if parent is None and (sender_of(connection, args) or not self._may_trace("failed")):
                return
            self._begin_span(connection, name, args, began_ns, parent)
        assert connection.tracing.span is not None
        connection.tracing.span.failed = error_code(reply)
        connection.tracing.span.fields["error"] = describe_error(reply)

    def _may_trace(self, why: str) -> bool:
        return self._rate_limiter.admit(why, self.context.now_ns)[0]

    def on_reply(self, connection: Connection) -> None:
        """End the connection's span if the traced command has been answered."""
        if (
            connection.tracing.span is not None
            and connection.answered_commands >= connection.tracing.span.ends_at_answered_commands
        ):
            self._end_span(connection)

    def _end_span(self, connection: Connection, failed: str = "") -> None:
        if connection.tracing.span is not None and connection.number >= 0:
            turn_ns = self.context.timeout_extension.read_clock_ns() - self.context.now_ns
            self.tracer.end(connection.tracing.span, failed, turn_ns)
            connection.tracing.span = None
