"""Why a connection waits: one bit of `Connection.waits` for each reason.

A mechanism begins and ends only its own reason, so none can wake a client that another still holds up. Each
keeps its own policy for who goes next. The reasons are plain integers, because every dispatch tests them.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Flag, auto
from typing import TYPE_CHECKING

from comity.node.runtime.context import NodeContext

if TYPE_CHECKING:
    from comity.node.clients.connection import Connection

NEXT_TURN = 1 << 0
"""This turn has done enough for the client, or has produced enough output. See `ClientManager.defer`."""
PARKED = 1 << 1
"""The next command needs keys that are migrating or locked. See `ParkedClients`."""
HELD_OUTPUT = 1 << 2
"""A reply must not leave until other nodes know of its effect. See `HeldOutput`."""
BEHIND_HELD_OUTPUT = 1 << 3
"""The next command must not start until that reply has left."""
OUTPUT_ROOM = 1 << 4
"""The node has no room for a large reply. See `OutputRoom`."""
PAUSED = 1 << 5
"""CLIENT PAUSE covers the next command. See `Pause`."""
OUTAGE = 1 << 6
"""Commands have failed without effect, and run again when their group is back. See `Outage`."""
IN_LINE = 1 << 7
"""The client has much work, and takes turns with others. See `Pacing`."""
FULL_LINE = 1 << 8
"""A large request is arriving, and many bytes are in line already. See `Pacing`."""
INPUT_ROOM = 1 << 9
"""The node has no room for the rest of a large request. See `InputRoom`."""
RATE_LIMIT = 1 << 10
"""The client's user has sent too much. See `RateLimiter`."""
SLOW_READER = 1 << 11
"""The client's own output buffer is full. See `ClientInput.on_writable`."""
AFTER_FREEZE = 1 << 12
"""The node has not run for a while, so the client may have given up on its input. See `ShortDeadlines`."""


class Effect(Flag):
    """What a reason means for its connection."""

    NONE = 0
    NO_DISPATCH = auto()
    """No queued command starts."""
    NO_READING = auto()
    """The socket stays paused. A long queue pauses it too, whatever the reason."""
    IDLE = auto()
    """It is the node that waits for the client, so `timeout` applies."""
    NO_DEADLINE = auto()
    """The wait may outlast any request, so a client that has closed its sending side counts as gone."""


EFFECTS = {
    NEXT_TURN: Effect.NO_DISPATCH,
    PARKED: Effect.NO_DISPATCH,
    HELD_OUTPUT: Effect.NONE,
    BEHIND_HELD_OUTPUT: Effect.NO_DISPATCH,
    OUTPUT_ROOM: Effect.NO_DISPATCH,
    PAUSED: Effect.NO_DISPATCH | Effect.NO_DEADLINE,
    OUTAGE: Effect.NO_DISPATCH | Effect.NO_DEADLINE,
    IN_LINE: Effect.NO_DISPATCH,
    FULL_LINE: Effect.NO_READING,
    INPUT_ROOM: Effect.NO_READING,
    RATE_LIMIT: Effect.NO_READING,
    AFTER_FREEZE: Effect.NO_DISPATCH,
    SLOW_READER: Effect.NO_DISPATCH | Effect.NO_READING | Effect.IDLE,
}


def _reasons_with(effect: Effect) -> int:
    return sum(reason for reason, effects in EFFECTS.items() if effect in effects)


STOPS_DISPATCH = _reasons_with(Effect.NO_DISPATCH)
STOPS_READING = _reasons_with(Effect.NO_READING)
_COUNTS_AS_IDLE = _reasons_with(Effect.IDLE)
HAS_NO_DEADLINE = _reasons_with(Effect.NO_DEADLINE)


def is_waiting(connection: Connection) -> bool:
    """Return whether a client waits for the node: for a reply, or for its input to be read or dispatched."""
    return bool(connection.outstanding or connection.waits & ~_COUNTS_AS_IDLE)


def idle_since_ns(connection: Connection) -> int:
    """Return the time of a client's last input, output or end of a wait.

    A reply that bypasses `Connection.output` is not timed, because that would slow down every SET and GET.
    """
    return max(connection.last_input_ns, connection.last_served_ns)


class Waits:
    """Begins and ends the waits of one node's connections."""

    def __init__(self, context: NodeContext, wake: Callable[[Connection], None]) -> None:
        self._context = context
        self.wake = wake
        """Has `ClientInput.resume` continue with a connection, as far as its remaining reasons allow."""

    def begin(self, connection: Connection, reason: int) -> None:
        """Make a connection wait. The caller must remember it, and `end` the wait unless it closes."""
        connection.waits |= reason
        connection.end_plain()

    def end(self, connection: Connection, reason: int, wakes: bool = True) -> None:
        """End a wait, if it has begun. Without `wakes`, the caller continues with the connection itself."""
        if connection.waits & reason:
            connection.waits &= ~reason
            connection.last_served_ns = self._context.now_ns
            if wakes and not connection.closed:
                self.wake(connection)
