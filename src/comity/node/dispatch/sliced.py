"""Spreads the work of a long node command over turns of the event loop."""

from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass

from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.runtime.request_memory import Use
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.limits import HELD_BYTES_PER_ELEMENT

Slices = Generator[None, None, bytes]
"""Yields after each few milliseconds of work, and returns the reply. It should hold little at its first
yield, where it may wait for other commands.
"""


@dataclass(frozen=True, slots=True)
class SlicedHandler:
    """A handler that can pause. Called like any other, as in a transaction or a script, it does not."""

    slices: Callable[[Connection, list[bytes]], Slices]

    def __call__(self, connection: Connection, args: list[bytes]) -> bytes:
        slices, reply = self.slices(connection, args), None
        while reply is None:
            reply = _advance(slices)
        return reply


class SlicedCommands:
    """The commands that need more than one slice. They finish in order, so only one holds a partial reply."""

    def __init__(
        self, clients: ClientManager, error_reply: Callable[[Connection, str, Exception], bytes]
    ) -> None:
        self._clients, self._error_reply = clients, error_reply
        self._waiting: deque[tuple[ClientRequest, Slices]] = deque()
        self._held_bytes = 0
        self._timer = clients.context.timers.register(TimerId.SLICED_COMMANDS, self._continue)
        clients.context.memory.track(Use.COMMANDS, lambda: self._held_bytes)

    def start(self, handler: SlicedHandler, connection: Connection, args: list[bytes]) -> bytes | None:
        """Run a command's first slice. Return the reply, or None if it will be delivered later."""
        slices = handler.slices(connection, args)
        if (reply := _advance(slices)) is None:
            request = self._clients.reply_later(connection, args)
            request.size = sum(map(len, args)) + HELD_BYTES_PER_ELEMENT * len(args)
            self._held_bytes += request.size
            self._waiting.append((request, slices))
            self._timer.advance(self._clients.context.now_ns + 1)
        return reply

    def _continue(self) -> None:
        request, slices = self._waiting[0]
        try:
            reply = _advance(slices)
        except Exception as error:  # noqa: BLE001 - a bug must affect only the client that hit it
            reply = self._error_reply(request.connection, request.info.name, error)
        if reply is not None:
            self._waiting.popleft()
            self._held_bytes -= request.size
            self._clients.deliver([request], [reply])
        self._timer.set(self._clients.context.now_ns + 1 if self._waiting else NEVER)


def _advance(slices: Slices) -> bytes | None:
    """Run one slice, and return the reply if it was the last."""
    try:
        next(slices)
    except StopIteration as end:
        reply: bytes = end.value
        return reply
    return None
