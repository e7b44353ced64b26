"""Disconnects idle clients and clients that do not authenticate in time."""

from collections.abc import Callable, Container, Mapping

from comity.node.clients.connection import Connection
from comity.node.clients.waits import idle_since_ns, is_waiting
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import SECOND_NS


class IdleReaper:
    """The idle and authentication timeouts of one node's clients.

    Subscribers, monitors and clients that wait for the node are never idle.
    """

    def __init__(
        self,
        context: NodeContext,
        connections: Mapping[int, Connection],
        close: Callable[[Connection], None],
        monitors: Container[int],
    ) -> None:
        self.context = context
        self.connections = connections
        self.close = close
        self._monitors = monitors
        self._found_idle_ns: dict[tuple[int, int], int] = {}
        """When a check first found each client idle, by connection number and `idle_since_ns`."""
        self.unauthenticated: dict[int, int] = {}
        """The authentication deadline by connection number, oldest first. Clients that log in are removed
        lazily.
        """
        self.timer = context.timers.register(TimerId.IDLE_CLIENTS, self.on_timer)
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._idle_timeout_ns = self.context.settings.number("timeout") * SECOND_NS
        self._login_timeout_ns = self.context.settings.number("comity-login-seconds") * SECOND_NS
        self._schedule()

    def _schedule(self) -> None:
        """Set the timer for the next check, at least a second from now, or cancel it if no timeout
        applies.
        """
        now_ns = self.context.now_ns
        self.timer.set(
            now_ns + max(self._idle_timeout_ns // 4, SECOND_NS) if self._idle_timeout_ns else NEVER
        )
        if self.unauthenticated:
            first_ns = next(iter(self.unauthenticated.values()))
            self.timer.advance(max(first_ns, now_ns + SECOND_NS))

    def start_login_timeout(self, connection: Connection) -> None:
        """Start the authentication timeout of a new connection."""
        self.unauthenticated[connection.number] = self.context.now_ns + self._login_timeout_ns
        if self.timer.deadline_ns == NEVER:
            self._schedule()

    def cancel_login_timeout(self, number: int) -> None:
        """Cancel the authentication timeout of a connection."""
        self.unauthenticated.pop(number, None)

    def evict_unauthenticated(self, newest: Connection) -> bool:
        """Close the oldest unauthenticated connection other than `newest`, and return whether there was one.

        At the connection limit, this keeps unauthenticated clients from locking out everyone else.
        """
        oldest = self._oldest_unauthenticated()
        if oldest is None or oldest is newest:
            return False
        self._evict(oldest)
        return True

    def _oldest_unauthenticated(self) -> Connection | None:
        """Return the oldest unauthenticated connection, dropping the entries of those that have logged in."""
        while self.unauthenticated:
            oldest = self.connections[next(iter(self.unauthenticated))]
            if oldest.login.permissions is None:
                return oldest
            del self.unauthenticated[oldest.number]
        return None

    def _evict(self, connection: Connection) -> None:
        del self.unauthenticated[connection.number]
        self.close(connection)

    def on_timer(self) -> None:
        """Close the connections whose authentication or idle timeout has expired."""
        now_ns = self.context.now_ns
        while (oldest := self._oldest_unauthenticated()) is not None and self.unauthenticated[
            oldest.number
        ] <= now_ns:
            if oldest.subscriber.subscriptions:  # It waits for a sentinel's events, and stays evictable.
                del self.unauthenticated[oldest.number]
                self.unauthenticated[oldest.number] = now_ns + max(self._login_timeout_ns, 1)
            else:
                self._evict(oldest)
        if self._idle_timeout_ns:
            self._close_idle(now_ns)
        self._schedule()

    def _close_idle(self, now_ns: int) -> None:
        """Count the timeout from the first check that finds a client idle, and so from after any reply."""
        earlier, self._found_idle_ns = self._found_idle_ns, {}
        for number, connection in self.connections.items():
            if is_waiting(connection) or connection.subscriber.subscriptions or number in self._monitors:
                continue
            key = number, idle_since_ns(connection)
            found_ns = self._found_idle_ns[key] = earlier.get(key, now_ns)
            if now_ns - found_ns >= self._idle_timeout_ns:
                self.close(connection)
