"""Connection draining at shutdown: each client gets its outstanding replies and is then disconnected.

Standard Redis clients pass an error to the application, but reconnect transparently after a close. So
`Outage` replaces errors with a close. A pool notices the close of an idle connection, but a close between two
steps of a conversation fails the second, and a client would resend a partly answered pipeline. So a
connection is closed once it is quiet; failing that, between requests and transactions; and at last anywhere.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.waits import idle_since_ns, is_waiting
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import STOPPING
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

QUIET_NS = 200 * MILLISECOND_NS
"""A conversation is over when this time has passed without a request or a reply."""
MAX_CONVERSATION_NS = 1000 * MILLISECOND_NS
"""How long the node waits for clients to become quiet."""
DRAIN_TIMEOUT_NS = 500 * MILLISECOND_NS
"""Blocked clients wait this long. Those that are never idle get this long after the conversations."""
REPLY_TIMEOUT_NS = 2500 * MILLISECOND_NS
"""This long after the conversations, the node stops waiting for the commands that it has started."""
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
    expects_connections: bool = False
    """Whether the I/O driver still listens, or has accepted connections that it has not reported yet."""
    conversation_ns: int = MAX_CONVERSATION_NS
    """A stop with a short time limit lowers this."""
    _began_ns: int = NEVER
    _conversation_end_ns: int = NEVER
    _paused_ns: dict[Connection, int] = field(default_factory=dict)
    """When each client's last request was found answered, because `idle_since_ns` misses some replies."""

    def begin(self) -> None:
        """Start closing the client connections, each as soon as it is quiet."""
        self._began_ns = self.context.now_ns
        self._conversation_end_ns = self._began_ns + self.conversation_ns
        self.context.closes_clients = True
        self.clients.outage.configure()
        self.tick()

    def expect_connections(self) -> None:
        """Record that the I/O driver may report more connections, until it calls `on_last_connection`."""
        self.expects_connections = True

    def on_last_connection(self) -> None:
        """Record that the I/O driver will report no more connections."""
        self.expects_connections = False

    def may_be_sending(self, connection: Connection) -> bool:
        """Return whether a drain is closing a client from which more input may be on its way."""
        return connection.last_input_ns >= self._began_ns - RECENT_INPUT_NS

    def tick(self) -> None:
        """Close the connections that may be closed, and end the drain once none is busy or time is up."""
        now_ns = self.context.now_ns
        late_ns, end_ns = (self._conversation_end_ns + each for each in (DRAIN_TIMEOUT_NS, REPLY_TIMEOUT_NS))
        unblock_ns = self._began_ns + DRAIN_TIMEOUT_NS
        steps_ns = [unblock_ns, self._conversation_end_ns, late_ns, end_ns]
        busy = self.expects_connections and now_ns < self._conversation_end_ns
        for connection in self.clients.connections.values():
            if not connection.address:  # An in-process client has no other node to reconnect to.
                continue
            if not connection.closing:
                steps_ns.append(close_ns := min(late_ns, self._track_pause(connection)))
                if now_ns >= close_ns:
                    self.clients.close(connection)
            if now_ns >= unblock_ns and connection.outstanding:
                self.unblock(connection.number, STOPPING)
            busy = busy or connection.outstanding > 0 or not connection.closing
        if busy and now_ns < end_ns:
            self.deadline_ns = min(each for each in steps_ns if each > now_ns)
        else:
            self.deadline_ns, self.context.drained = NEVER, True
            self.context.admission_epoch += 1

    def _track_pause(self, connection: Connection) -> int:
        """Note whether a client is between requests, and return when it may be closed if it stays silent."""
        has_input = connection.queue or connection.input.partial_bytes or connection.input.paused
        is_in_transaction = connection.multi.watches or connection.multi.commands is not None
        if is_waiting(connection) or has_input or is_in_transaction:
            self._paused_ns[connection] = NEVER
            return NEVER
        paused_ns = self._paused_ns[connection] = min(self._paused_ns.get(connection, 0), self.context.now_ns)
        return min(self._conversation_end_ns, max(paused_ns, idle_since_ns(connection)) + QUIET_NS)
