"""Keeps back a client's replies and pushes, in order, until other nodes know of a command's effect."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.node.clients.connection import Connection
from comity.node.clients.waits import BEHIND_HELD_OUTPUT, HELD_OUTPUT, NEXT_TURN, Waits

MAX_HELD_BYTES = 1 << 20
"""A client with more held output than this starts no further command."""


@dataclass(eq=False)
class _Holds:
    """The holds on one connection. Positions count its replies and pushes since the first hold."""

    is_total: bool = False
    """Whether all output is held, and dispatch too."""
    starts: deque[int] = field(default_factory=deque)
    """Where each of the other holds begins. They end in this order."""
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

    def hold_later(self, connection: Connection) -> None:
        """Keep back a client's output from here on, until `release_oldest`. Its commands still run."""
        holds = self._hold(connection)
        holds.starts.append(holds.sent + len(connection.output))

    def release_oldest(self, connection: Connection) -> None:
        """End a client's oldest `hold_later`."""
        self._holds[connection].starts.popleft()
        self._send_released(connection)

    def _hold(self, connection: Connection) -> _Holds:
        self.waits.begin(connection, HELD_OUTPUT)
        connection.divert_output(partial(self._limit_output, connection))
        return self._holds.setdefault(connection, _Holds())

    def _limit_output(self, connection: Connection) -> None:
        """Stop a client that produces much, since the I/O driver cannot report backpressure for it."""
        if connection.waits & NEXT_TURN or sum(map(len, connection.output)) > MAX_HELD_BYTES:
            self.waits.begin(connection, BEHIND_HELD_OUTPUT)

    def _send_released(self, connection: Connection) -> None:
        holds = self._holds[connection]
        if holds.is_total:
            return
        if holds.starts:
            self.send_first(connection, holds.starts[0] - holds.sent)
            holds.sent = holds.starts[0]
            return
        del self._holds[connection]
        connection.divert_output(None)
        self.waits.end(connection, HELD_OUTPUT | BEHIND_HELD_OUTPUT)
        if not connection.closed:
            connection.schedule_flush(self.connections_to_flush)
