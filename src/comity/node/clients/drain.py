"""How a node that stops parts with its clients: each gets its answers, and then finds its connection closed.

Stock clients hand a refusal to the application, and a closed connection they open again. It is closed between
two requests: a client would send a pipeline again of which it has not heard the end.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.node.clients.manager import ClientManager
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER

PATIENCE_NS = 500 * MILLISECOND_NS
"""For clients that never pause, or wait for a key."""


@dataclass(eq=False)
class ClientDrain:
    """The first part of a graceful stop. When it is over, the node is `NodeContext.refusing`."""

    context: NodeContext
    clients: ClientManager
    due_ns: int = NEVER

    def begin(self) -> None:
        """The node is told to stop."""
        self.due_ns = self.context.now_ns + PATIENCE_NS
        self.wake()

    def wake(self) -> None:
        """Close the connections that wait for nothing. Those within this process have no other node."""
        busy = False
        for connection in self.clients.connections.values():
            if connection.address and not connection.closing:
                if connection.outstanding or connection.queue or connection.partial_bytes:
                    busy = True
                else:
                    self.clients.close(connection)
        if not busy or self.context.now_ns >= self.due_ns:
            self.due_ns, self.context.refusing = NEVER, True
            self.context.moment += 1
