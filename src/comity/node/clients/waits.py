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


class Effect(Flag):
    """What a reason means for its connection."""

    NONE = 0
    NO_DISPATCH = auto()
    """No queued command starts."""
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
}


def _reasons_with(effect: Effect) -> int:
    return sum(reason for reason, effects in EFFECTS.items() if effect in effects)


STOPS_DISPATCH = _reasons_with(Effect.NO_DISPATCH)
HAS_NO_DEADLINE = _reasons_with(Effect.NO_DEADLINE)


def is_waiting(connection: Connection) -> bool:
    """Return whether a client waits for the node: for a reply, or for its input to be read or dispatched."""
    return bool(connection.outstanding or connection.waits)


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
            if wakes and not connection.closed:
                self.wake(connection)
