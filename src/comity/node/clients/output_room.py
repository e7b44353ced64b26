"""Makes large reads wait while a node's output buffers are full, so that their clients need not be dropped.

The size of a reply is known only once it exists. A read has no effect, so its reply is discarded and the read
runs again when there is room. Small replies are never held up.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.node.clients.connection import Connection

LARGE_REPLY_BYTES = 2 << 20
"""Reads whose replies together exceed this size wait for room."""


class OutputRoom:
    """The connections whose reads wait for other clients to take their replies."""

    def __init__(self, resume: Callable[[Connection], None]) -> None:
        self._resume = resume
        self.is_full = False
        """Whether the unsent replies of all clients exceed their limit."""
        self.waiting: dict[int, tuple[Connection, int]] = {}
        """Each waiting connection and the size of its replies, by connection number, oldest first."""

    def wait(self, connection: Connection, reply_bytes: int) -> None:
        """Suspend a connection until there is room."""
        connection.suspend()
        self.waiting[connection.number] = connection, reply_bytes

    def on_measured(self, free_bytes: int) -> None:
        """Record the room that the I/O driver has left, and resume connections until they would use it up."""
        self.is_full = free_bytes < 0
        while self.waiting and free_bytes >= 0:
            connection, reply_bytes = self.waiting.pop(next(iter(self.waiting)))
            connection.resume()
            free_bytes -= reply_bytes
            self._resume(connection)
