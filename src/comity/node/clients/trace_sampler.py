"""Which requests of clients are traced: one in so many, whatever was slow or has failed, and whose client
wants it. On the way it is seen which keys are hot, and which large."""

from __future__ import annotations

from collections.abc import Callable

from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.hot_keys import HotKeys
from comity.node.runtime.context import NodeContext
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.observe.log import EventRateLimiter

LOOK_AT = 251
"""One command in so many is looked at. A prime: clients repeat themselves in steps that are none."""


class TraceSampler:
    """The traced requests of one node's clients."""

    def __init__(
        self, context: NodeContext, held_since: Callable[[Connection], int], key_size: Callable[[bytes], int]
    ) -> None:
        self.context = context
        self.spans = context.spans
        self.held_since = held_since
        """Since when a client's command had to wait before it could be begun; 0 where it had not."""
        self.keys = HotKeys(context, key_size)
        self.left = 0
        """So many commands may pass before one is looked at."""
        self._credit = 0
        """Commands since the last that was traced."""
        self._unseen = 0
        self._restraint = EventRateLimiter()
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._one_in = self.context.settings.number("comity-trace-one-in")
        self._step = min(LOOK_AT, self._one_in or LOOK_AT)
        self.left = min(self.left, self._step)

    def gone(self, connection: Connection) -> None:
        """A client is gone."""
        self._end(connection, "client disconnected")

    def look(self, run: CommandGroup) -> None:
        """Commands are about to be carried out: they are part of something traced, or it is their turn to be
        looked at."""
        connection = run.connection
        if self.left <= 0:
            passed, self.left = self._step - self.left, self._step
            self._credit += passed
            self._unseen += passed
            if self._unseen >= LOOK_AT:  # No more often where more is traced: it costs more than a trace.
                self._unseen %= LOOK_AT
                self.keys.look(run)
        if connection.number < 0:
            return
        self.answered(connection)  # Perhaps in this turn.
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
        """Commands took long, and are about to be answered."""
        connection, route = run.connection, run.route
        untraced = connection.trace is None and connection.number >= 0 and not connection.closed
        if untraced and not route.waits and self._may("slow"):
            self._begin(connection, route.name, run.arrived_ns)

    def failed(self, connection: Connection, name: str, began_ns: int, reply: bytes) -> None:
        """The answer is an error."""
        if connection.trace is None:
            parent, connection.wanted = connection.wanted, None
            if connection.number < 0 or connection.closed or not (parent or self._may("failed")):
                return
            self._begin(connection, name, began_ns, parent)
        assert connection.trace is not None
        word = reply[1:].partition(b" ")[0]
        # A script may say what it likes, also keys.
        connection.trace.failed = word.decode() if word.isalpha() and word.isupper() else "ERR"

    def _may(self, why: str) -> bool:
        return self._restraint.admit(why, self.context.now_ns)[0]

    def answered(self, connection: Connection) -> None:
        """Answers leave with this turn: perhaps that of the traced command."""
        if connection.trace is not None and connection.commands >= connection.trace.until:
            self._end(connection)

    def _end(self, connection: Connection, failed: str = "") -> None:
        if connection.trace is not None and connection.number >= 0:
            self.spans.end(connection.trace, failed)
            connection.trace = None
