"""Connection draining at shutdown: each client gets its outstanding replies and is then disconnected.

Standard Redis clients pass an error to the application, but reconnect transparently after a close. So
`Outage` replaces errors with a close. Connections are closed between requests if possible, because a client
would resend a partly answered pipeline.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.waits import is_waiting
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import STOPPING
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

DRAIN_TIMEOUT_NS = 500 * MILLISECOND_NS
"""After this time, clients that are never idle start no more commands, and blocked ones stop waiting."""
REPLY_TIMEOUT_NS = 2500 * MILLISECOND_NS
"""After this time, the node stops waiting for the replies to the commands that it has started."""
RECENT_INPUT_NS = 50 * MILLISECOND_NS


@dataclass(eq=False)
class ClientDrain:
    """The phase of a graceful shutdown after `WorkerGrace`. It ends by setting `NodeContext.drained`."""

    context: NodeContext
    clients: ClientManager
    unblock: Callable[[int, bytes], object]
    """Ends a connection's wait with a reply, unless an attempt in flight succeeds."""
    deadline_ns: int = NEVER
    """The time of the next step, or `NEVER` if no drain is in progress."""
    _began_ns: int = NEVER

    def begin(self) -> None:
        """Start closing the client connections, each as soon as it has no unanswered command."""
        self._began_ns = self.context.now_ns
        self.context.closes_clients = True
        self.clients.outage.configure()
        self.tick()

    def may_be_sending(self, connection: Connection) -> bool:
        """Return whether a drain is closing a client from which more input may be on its way."""
        return connection.last_input_ns >= self._began_ns - RECENT_INPUT_NS

    def tick(self) -> None:
        """Close the connections that may be closed, and end the drain once none is busy or time is up."""
        elapsed_ns = self.context.now_ns - self._began_ns
        is_late, busy = elapsed_ns >= DRAIN_TIMEOUT_NS, False
        for connection in self.clients.connections.values():
            if not connection.address:  # An in-process client has no other node to reconnect to.
                continue
            has_input = connection.queue or connection.input.partial_bytes or connection.input.paused
            if not connection.closing and (is_late or not (is_waiting(connection) or has_input)):
                self.clients.close(connection)
            if is_late and connection.outstanding:
                self.unblock(connection.number, STOPPING)
            busy = busy or connection.outstanding > 0 or not connection.closing
        if busy and elapsed_ns < REPLY_TIMEOUT_NS:
            self.deadline_ns = self._began_ns + (REPLY_TIMEOUT_NS if is_late else DRAIN_TIMEOUT_NS)
        else:
            self.deadline_ns, self.context.drained = NEVER, True
            self.context.admission_epoch += 1
