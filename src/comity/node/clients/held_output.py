"""Keeps back a client's replies and pushes, in order, until other nodes know of a command's effect."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.node.clients.connection import Connection
from comity.node.clients.waits import BEHIND_HELD_OUTPUT, HELD_OUTPUT, NEXT_TURN, Waits
from comity.node.runtime.errors import INDETERMINATE

MAX_HELD_BYTES = 1 << 20
"""A client with more held output than this starts no further command."""


@dataclass(eq=False, slots=True)
class Hold:
    """Keeps back a connection's output from position `start` on."""

    connection: Connection
    start: int
    is_released: bool = False


@dataclass(eq=False)
class _Holds:
    """The holds on one connection. Positions count its replies and pushes since the first hold."""

    on_output: Callable[[], None] | None
    """The receiver of an internal connection's output, which gets it when no hold is left."""
    is_total: bool = False
    """Whether all output is held, and dispatch too."""
    later: deque[Hold] = field(default_factory=deque)
    """The other holds, from the oldest that is not released."""
    sent: int = 0


@dataclass(eq=False)
class HeldOutput:
    """The clients of one node whose output is not sent yet."""

    waits: Waits
    send_first: Callable[[Connection, int], None]
    """Sends a number of items from the start of a connection's output."""
    connections_to_flush: list[Connection]
    _holds: dict[Connection, _Holds] = field(default_factory=dict)

    def hold_all(self, connection: Connection) -> None:
        """Send nothing to a client, and start none of its commands, until `release_all`."""
        self._hold(connection).is_total = True
        self.waits.begin(connection, BEHIND_HELD_OUTPUT)

    def release_all(self, connection: Connection) -> None:
        """End `hold_all`."""
        self._hold(connection).is_total = False
        self._send_released(connection)

    def hold_later(self, connection: Connection) -> Hold:
        """Keep back a client's output from here on, until `release`. Its commands still run."""
        holds = self._hold(connection)
        holds.later.append(hold := Hold(connection, holds.sent + len(connection.output)))
        return hold

    def stop_commands(self, connection: Connection) -> None:
        """Start no further command of a client with held output until all its holds have ended."""
        self.waits.begin(connection, BEHIND_HELD_OUTPUT)

    def release(self, hold: Hold) -> None:
        """End a `hold_later`. Holds may end in any order."""
        hold.is_released, later = True, self._holds[hold.connection].later
        while later and later[0].is_released:
            later.popleft()
        self._send_released(hold.connection)

    def next_position(self, hold: Hold) -> int:
        """Return the position of a held connection's next reply."""
        return self._holds[hold.connection].sent + len(hold.connection.output)

    def replace_counts(self, hold: Hold, positions: list[int]) -> bool:
        """End a hold, with errors in place of the integer replies at these positions. Return False, and do
        nothing, if something else is at any of them.
        """
        output, sent = hold.connection.output, self._holds[hold.connection].sent
        if not all(at - sent < len(output) and output[at - sent].startswith(b":") for at in positions):
            return False
        for at in positions:
            output[at - sent] = INDETERMINATE
        self.release(hold)
        return True

    def is_internal(self, hold: Hold) -> bool:
        """Return whether the held output is for a part of this node, and not for a socket."""
        return self._holds[hold.connection].on_output is not None

    def withdraw(self, hold: Hold) -> bool:
        """End a hold without sending what it keeps back. An internal connection gets errors instead, and
        any other must be closing. Return False, and do nothing, while more replies may follow.
        """
        connection = hold.connection
        if connection.outstanding and not connection.closed:
            return False
        start = hold.start - self._holds[connection].sent
        count = len(connection.output[start:]) if self.is_internal(hold) else 0
        connection.output[start:] = [INDETERMINATE] * count
        self.release(hold)
        return True

    def _hold(self, connection: Connection) -> _Holds:
        if (holds := self._holds.get(connection)) is None:
            holds = self._holds[connection] = _Holds(connection.on_output)
            self.waits.begin(connection, HELD_OUTPUT)
            connection.divert_output(partial(self._limit_output, connection))
        return holds

    def _limit_output(self, connection: Connection) -> None:
        """Stop a client that produces much, since the I/O driver cannot report backpressure for it."""
        if connection.waits & NEXT_TURN or sum(map(len, connection.output)) > MAX_HELD_BYTES:
            self.waits.begin(connection, BEHIND_HELD_OUTPUT)

    def _send_released(self, connection: Connection) -> None:
        holds = self._holds[connection]
        if holds.is_total:
            return
        if holds.later:
            if holds.on_output is None:
                self.send_first(connection, holds.later[0].start - holds.sent)
                holds.sent = holds.later[0].start
            return
        del self._holds[connection]
        connection.divert_output(None if connection.closed else holds.on_output)
        self.waits.end(connection, HELD_OUTPUT | BEHIND_HELD_OUTPUT)
        if not connection.closed:
            connection.schedule_flush(self.connections_to_flush)
