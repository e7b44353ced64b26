"""Selects the requests to trace: one in N, slow and failed ones, and those with a client-supplied parent.

The same countdown also samples commands for hot key detection.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.hot_keys import HotKeys
from comity.node.runtime.context import NodeContext
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.observe.log import EventRateLimiter

LOOK_AT = 251
"""The sampling interval for hot keys, in commands. It is prime to avoid aliasing with periodic workloads."""


class TraceSampler:
    """The owner of the root spans of one node's client requests."""

    def __init__(
        self, context: NodeContext, held_since: Callable[[Connection], int], key_size: Callable[[bytes], int]
    ) -> None:
        self.context = context
        self.spans = context.spans
        self.held_since = held_since
        """Returns when a connection's current command was first parked, or 0 if it never was."""
        self.keys = HotKeys(context, key_size)
        self.left = 0
        """The commands left until `sample` must be called. The caller decrements it."""
        self._credit = 0
        """The number of commands since the last sampled trace."""
        self._unseen = 0
        self._restraint = EventRateLimiter()
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._one_in = self.context.settings.number("comity-trace-one-in")
        self._step = min(LOOK_AT, self._one_in or LOOK_AT)
        self.left = min(self.left, self._step)

    def gone(self, connection: Connection) -> None:
        """End the span of a closed connection, if it has one."""
        self._end(connection, "client disconnected")

    def look(self, run: CommandGroup) -> None:
        """Sample a request before execution, and start its span if it is to be traced."""
        connection = run.connection
        if self.left <= 0:
            passed, self.left = self._step - self.left, self._step
            self._credit += passed
            self._unseen += passed
            # Key sampling costs more than a trace, so a higher trace rate does not increase it.
            if self._unseen >= LOOK_AT:
                self._unseen %= LOOK_AT
                self.keys.look(run)
        # Internal connections inherit the span of their client.
        if connection.number < 0:
            return
        self.answered(connection)  # The previous traced command may have been answered earlier in this turn.
        if connection.trace is not None:
            run.behind = True
            return
        parent, connection.wanted = connection.wanted, None
        due = 0 < self._one_in <= self._credit
        if due:
            self._credit = 0
        if due or parent is not None:
            since_ns = self.held_since(connection)
            step = self._begin(connection, run.route.name, since_ns or run.arrived_ns, parent)
            step.until += connection.outstanding + run.count
            if since_ns:
                self.spans.note("blocked", step.mark, since_ns)

    def _begin(
        self, connection: Connection, name: str, began_ns: int, parent: SpanContext | None = None
    ) -> ActiveSpan:
        step = self.spans.begin(name.upper(), parent, began_ns, client=connection.address or "local")
        step.until = connection.commands
        connection.trace = step
        return step

    def slow(self, run: CommandGroup) -> None:
        """Trace a slow request retroactively, just before its reply, subject to a rate limit."""
        connection, route = run.connection, run.route
        untraced = connection.trace is None and connection.number >= 0 and not connection.closed
        if untraced and not route.waits and self._may("slow"):
            self._begin(connection, route.name, run.arrived_ns)

    def failed(self, connection: Connection, name: str, began_ns: int, reply: bytes) -> None:
        """Mark the connection's span as failed, starting one if the rate limit allows."""
        if connection.trace is None:
            parent, connection.wanted = connection.wanted, None
            if connection.number < 0 or connection.closed or not (parent or self._may("failed")):
                return
            self._begin(connection, name, began_ns, parent)
        assert connection.trace is not None
        word = reply[1:].partition(b" ")[0]
        # Record only a plain error code: a script's error text may contain keys.
        connection.trace.failed = word.decode() if word.isalpha() and word.isupper() else "ERR"

    def _may(self, why: str) -> bool:
        return self._restraint.admit(why, self.context.now_ns)[0]

    def answered(self, connection: Connection) -> None:
        """End the connection's span if the traced command has been answered."""
        if connection.trace is not None and connection.commands >= connection.trace.until:
            self._end(connection)

    def _end(self, connection: Connection, failed: str = "") -> None:
        if connection.trace is not None and connection.number >= 0:
            self.spans.end(connection.trace, failed)
            connection.trace = None
