"""What the connections of a port share, and the part of a connection that is the same in both encodings."""

import asyncio
from collections.abc import Callable, Collection
from typing import Protocol

from comity.etcd.wire.calls import Caller, Service
from comity.etcd.wire.limits import Limits
from comity.etcd.wire.methods import Method
from comity.server.lingering_close import close_after_input


class Session(Protocol):
    """The HTTP/2 or HTTP/1 side of a connection."""

    def receive(self, data: bytes) -> None:
        """Handle input."""

    def resume_writing(self) -> None:
        """Continue, because the transport has room again."""

    def tick(self) -> None:
        """Enforce the time limits. This is called once a second."""

    def shut_down(self) -> None:
        """Accept no more calls, end the streams, and close once the unary calls are answered."""

    def abandon(self) -> None:
        """Cancel all calls, because the connection has ended."""


class Port:
    """The handlers, limits and connections of a port."""

    def __init__(self, service: Service, limits: Limits, allowed_hosts: Collection[str] = ()) -> None:
        self.loop = asyncio.get_running_loop()
        self.service = service
        self.limits = limits
        self.allowed_hosts = allowed_hosts
        self.connections: set[Connection] = set()
        self.strangers: dict[Connection, None] = {}
        """The connections on which no known caller has had a response, oldest first."""
        self.request_bytes = self.reply_bytes = 0
        self.now_s = 0
        """The number of ticks. A stall of this process therefore counts against no client."""

    def serves(self, method: Method) -> bool:
        """Return True if a method has a handler."""
        return method.name in (self.service.streaming if method.is_streaming else self.service.unary)

    def free_slots(self) -> int:
        """Return how many more connections can be accepted, if need be in place of strangers."""
        return self.limits.connections - len(self.connections) + len(self.strangers)

    def add(self, connection: Connection) -> None:
        """Register a new connection."""
        if len(self.connections) >= self.limits.connections and self.strangers:
            next(iter(self.strangers)).abort()
        self.connections.add(connection)
        self.strangers[connection] = None

    def tick(self) -> None:
        """Let a second pass."""
        self.now_s += 1
        for connection in list(self.connections):
            connection.tick()

    def shed_requests(self) -> None:
        """Close the connection with the most requests in memory: a stranger, if strangers have much."""
        of_strangers = sum(each.request_bytes for each in self.strangers)
        suspects = self.strangers if of_strangers > self.request_bytes // 4 else self.connections
        max(suspects, key=lambda each: each.request_bytes).abort()

    def shed_replies(self) -> None:
        """Close connections until the unsent replies fit. Age counts, so that stalled clients go first."""

        def burden(connection: Connection) -> tuple[int, int]:
            return connection.reply_bytes * (self.now_s - connection.behind_since_s), connection.reply_bytes

        while self.reply_bytes > self.limits.port_reply_bytes:
            max(self.connections, key=burden).abort()


class Connection:
    """A client's transport, with its share of the port. `start` makes its session from its first bytes."""

    def __init__(
        self,
        port: Port,
        transport: asyncio.Transport,
        caller: Caller,
        start: Callable[[Connection, bytes], Session | None],
    ) -> None:
        self.port = port
        self.transport = transport
        self.caller = caller
        """What is known of the caller without a call's headers."""
        self.opened_s = port.now_s
        self.request_bytes = self.reply_bytes = 0
        self.behind_since_s = port.now_s
        """Since when there have been unsent replies."""
        self.is_congested = False
        """Whether the transport has enough to send."""
        self.is_closing = False
        self.session: Session | None = None
        self._due_s = port.now_s + port.limits.handshake_s
        """When a connection without a session must have got one, or must have finished closing."""
        self._start = start
        self._first_bytes = b""

    def receive(self, data: bytes) -> None:
        """Handle input."""
        if self.is_closing:
            return
        if self.session is None:
            data = self._first_bytes + data
            self.session = self._start(self, data)
            if self.session is None:
                self._first_bytes = data
                return
        self.session.receive(data)

    def hold(self, size: int) -> None:
        """Count bytes of requests in memory, or release them if negative. This can abort the connection."""
        port = self.port
        self.request_bytes += size
        port.request_bytes += size
        while size > 0 and port.request_bytes > port.limits.port_request_bytes:
            port.shed_requests()

    def count_replies(self, size: int) -> None:
        """Count bytes of unsent replies, or release them if negative. See `Port.shed_replies`."""
        if not self.is_closing:
            if not self.reply_bytes:
                self.behind_since_s = self.port.now_s
            self.reply_bytes += size
            self.port.reply_bytes += size

    def tick(self) -> None:
        """Enforce the time limits."""
        if self.session is not None:
            self.session.tick()
        elif self.port.now_s > self._due_s:
            self.abort()

    def shut_down(self) -> None:
        """Close once the unary calls are answered."""
        if self.session is None:
            self.close()
        else:
            self.session.shut_down()

    def close(self) -> None:
        """Cancel all calls, and close after what has been written."""
        if not self.is_closing:
            self._abandon()
            self._due_s = self.port.now_s + self.port.limits.stall_s
            close_after_input(self.transport)

    def abort(self) -> None:
        """Cancel all calls, and close at once."""
        self.forget()
        self.transport.abort()

    def forget(self) -> None:
        """Cancel all calls, and give up the place in the port."""
        self._abandon()
        self.port.connections.discard(self)
        self.port.strangers.pop(self, None)

    def _abandon(self) -> None:
        self.count_replies(-self.reply_bytes)
        self.is_closing = True
        session, self.session = self.session, None
        if session is not None:
            session.abandon()
