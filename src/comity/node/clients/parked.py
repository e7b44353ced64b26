"""Clients whose next command waits because its keys are migrating or locked by a transaction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.connection import Connection
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import WAITED
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER

AGAIN_NS = 10 * MILLISECOND_NS
"""The retry interval, in case no event releases the client earlier."""
STILL_NS = 10 * AGAIN_NS
"""A client that is parked again after a longer gap starts a new wait with a new deadline."""


@dataclass(eq=False)
class ParkedClients:
    """The parked connections. They retry periodically and on release, until the request deadline passes."""

    context: NodeContext
    resume: Callable[[Connection], None]
    answer: Callable[[Connection, bytes], None]
    _waiting: dict[int, tuple[Connection, int, int, int]] = field(default_factory=dict)
    """By connection ID: the connection, the start of its wait, its last attempt, and its reply count then."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.PARKED_CLIENTS, self.release)

    def hold(self, connection: Connection) -> None:
        """Park a connection, or reject the command at the head of its queue if it has waited too long."""
        now_ns = self.context.now_ns
        _, since_ns, last_ns, _ = self._waiting.get(connection.number, (connection, now_ns, now_ns, 0))
        if now_ns - last_ns > STILL_NS:
            since_ns = now_ns  # The earlier wait was for another command.
        if now_ns - since_ns >= self.context.bounds.request_deadline_ns:
            del self._waiting[connection.number]
            connection.deferred = False
            connection.queue.popleft()
            self.answer(connection, WAITED)
            self.resume(connection)
            return
        connection.deferred = True
        self._waiting[connection.number] = (connection, since_ns, now_ns, connection.commands)
        self.timer.advance(now_ns + AGAIN_NS)

    def since_ns(self, connection: Connection) -> int:
        """Return when the connection's current command was first parked, or 0 if it never was."""
        _, since_ns, _, commands = self._waiting.get(connection.number, (connection, 0, 0, 0))
        return since_ns if commands == connection.commands else 0

    def put_back(self, connection: Connection, args: list[bytes]) -> None:
        """Requeue a command that was already dequeued, and park its connection."""
        connection.queue.appendleft(args)
        self.hold(connection)

    def release(self) -> None:
        """Let all parked connections retry."""
        self.timer.set(NEVER)
        for number, (connection, _, last_ns, _) in list(self._waiting.items()):
            waits, connection.deferred = connection.deferred, False
            if connection.closed or (not waits and self.context.now_ns - last_ns > STILL_NS):
                del self._waiting[number]
            elif waits:
                self.resume(connection)
