"""Connection draining at shutdown: each client gets its outstanding replies and is then disconnected.

Standard Redis clients pass an error to the application, but reconnect transparently after a close.
Connections are closed only between requests, because a client would resend a partly answered pipeline.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.node.clients.manager import ClientManager
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

DRAIN_TIMEOUT_NS = 500 * MILLISECOND_NS
"""The time limit for clients that never become idle, or are blocked on a key."""


@dataclass(eq=False)
class ClientDrain:
    """The first phase of a graceful shutdown. It ends by setting `NodeContext.drained`."""

    context: NodeContext
    clients: ClientManager
    deadline_ns: int = NEVER
    """The time at which the drain ends even if clients are busy, or `NEVER` if no drain is in progress."""

    def begin(self) -> None:
        """Start closing the client connections, each as soon as it has no unanswered command."""
        self.deadline_ns = self.context.now_ns + DRAIN_TIMEOUT_NS
        self.tick()

    def tick(self) -> None:
        """Close the idle connections, and end the drain once none is busy or the timeout has passed."""
        busy = False
        for connection in self.clients.connections.values():
            # In-process clients have no address, and no other node to reconnect to.
            if connection.address and not connection.closing:
                if (
                    connection.outstanding
                    or connection.queue
                    or connection.input.partial_bytes
                    or connection.input.paused
                ):
                    busy = True
                else:
                    self.clients.close(connection)
        if not busy or self.context.now_ns >= self.deadline_ns:
            self.deadline_ns, self.context.drained = NEVER, True
            self.context.admission_epoch += 1
