"""Clients whose next command has to wait, for its keys are between two groups, see
`comity.keyspaces.migrations`, or locked by a transaction."""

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
"""How soon it is tried again, although this node has learned of nothing."""
STILL_NS = 10 * AGAIN_NS
"""Who is found waiting again after so long has not waited all the time."""


@dataclass(eq=False)
class ParkedClients:
    """They go on when this node learns who has the keys, or soon; and are refused when that takes too
    long."""

    context: NodeContext
    resume: Callable[[Connection], None]
    answer: Callable[[Connection, bytes], None]
    _waiting: dict[int, tuple[Connection, int, int, int]] = field(default_factory=dict)
    """By the number of the connection: since when it waits, when it was last found to, and how many answers
    it had had."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.PARKED_CLIENTS, self.release)

    def hold(self, connection: Connection) -> None:
        """Keep a client waiting whose next command cannot be begun."""
        now_ns = self.context.now_ns
        _, since_ns, last_ns, _ = self._waiting.get(connection.number, (connection, now_ns, now_ns, 0))
        if now_ns - last_ns > STILL_NS:
            since_ns = now_ns  # That was another command.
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
        """Since when the command has waited that goes on now; 0 where it has not."""
        _, since_ns, _, commands = self._waiting.get(connection.number, (connection, 0, 0, 0))
        return since_ns if commands == connection.commands else 0

    def put_back(self, connection: Connection, args: list[bytes]) -> None:
        """The same for a command that was taken from the queue already."""
        connection.queue.appendleft(args)
        self.hold(connection)

    def release(self) -> None:
        """Have all of them try again."""
        self.timer.set(NEVER)
        for number, (connection, _, last_ns, _) in list(self._waiting.items()):
            waits, connection.deferred = connection.deferred, False
            if connection.closed or (not waits and self.context.now_ns - last_ns > STILL_NS):
                del self._waiting[number]
            elif waits:
                self.resume(connection)
