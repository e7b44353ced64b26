"""Runs one row on one server, and measures the server's CPU time."""

import itertools
import selectors
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

from benchmarks.cliffs.connection import Connection
from benchmarks.cliffs.operations import RECONNECT, Operation, serial
from benchmarks.cliffs.rows import Row
from benchmarks.cliffs.servers import Server, settle
from benchmarks.cliffs.settings import Listeners


class Sample(NamedTuple):
    """The result of one run."""

    cpu_us: float
    """The CPU time per operation, summed over all server processes."""
    busiest_us: float
    """The same for the busiest process."""
    per_second: float


class Client:
    """One connection that repeats an operation."""

    def __init__(
        self, server: Server, operation: Operation, node: int, selector: selectors.BaseSelector
    ) -> None:
        self.server, self.operation, self.selector = server, operation, selector
        self.id, self.done = next(serial), 0
        self.steps = operation(server, self.id, self.done)
        self.replies: list[Any] = []
        self.expected = 0
        self._use(server.connect(node))

    def _use(self, connection: Connection) -> None:
        self.connection = connection
        self.selector.register(connection.socket, selectors.EVENT_READ, self)

    def begin(self) -> None:
        """Send the first pipeline of an operation."""
        self.steps = self.operation(self.server, self.id, self.done)
        self._advance(None)

    def receive(self) -> bool:
        """Read once, and return whether this completes the operation."""
        self.replies += self.connection.receive()
        return len(self.replies) == self.expected and not self._advance(self.replies)

    def _advance(self, replies: list[Any] | None) -> bool:
        """Send the next pipeline, and return whether there was one."""
        try:
            while (commands := self.steps.send(replies)) is RECONNECT:
                self.close()
                self._use(Connection(self.server.ports[0], self.server.tls))
        except StopIteration:
            self.done += 1
            return False
        self.expected, self.replies = len(commands), []
        self.connection.send(commands)
        return True

    def close(self) -> None:
        """Close the connection."""
        self.selector.unregister(self.connection.socket)
        self.connection.close()


def drive(
    clients: list[Client],
    selector: selectors.BaseSelector,
    listeners: Listeners,
    is_enough: Callable[[int], bool],
) -> int:
    """Run the clients until `is_enough(operations)`, let them finish, and return the number of operations."""
    done, active = 0, len(clients)
    for client in clients:
        client.begin()
    while active:
        if not (events := selector.select(60)):
            raise TimeoutError("no reply for 60 s")
        for event, _ in events:
            ready = event.data
            if ready in listeners:
                if ready.receive() and listeners[ready]:
                    ready.send(listeners[ready])
            elif ready.receive():
                done += 1
                if is_enough(done):
                    active -= 1
                else:
                    ready.begin()
    return done


def measure(server: Server, row: Row, client_count: int, cpu_seconds: float) -> Sample:
    """Run a row until the server has used `cpu_seconds`, so that a busy machine gets as large a sample."""
    server.aim_at_leader()
    with row.setting(server) as found, selectors.DefaultSelector() as selector, ExitStack() as stack:
        listeners = found or {}
        for connection in listeners:
            selector.register(connection.socket, selectors.EVENT_READ, connection)
        nodes = itertools.islice(itertools.cycle(row.nodes), row.clients or client_count)
        clients = [stack.enter_context(closing(Client(server, row.operation, n, selector))) for n in nodes]
        drive(clients, selector, listeners, lambda done: done >= len(clients))
        return sample(server, clients, selector, listeners, cpu_seconds)


def sample(
    server: Server,
    clients: list[Client],
    selector: selectors.BaseSelector,
    listeners: Listeners,
    cpu_seconds: float,
) -> Sample:
    """Run clients that are connected already, until the server has used `cpu_seconds`."""
    settle(server)
    before, start, enough = server.cpu_us(), time.monotonic(), False

    def is_enough(done: int) -> bool:
        nonlocal enough
        enough = enough or (done % 32 == 0 and sum(server.cpu_us()) - sum(before) > cpu_seconds * 1e6)
        return enough

    done = drive(clients, selector, listeners, is_enough)
    elapsed = time.monotonic() - start
    settle(server)
    used = [after - earlier for after, earlier in zip(server.cpu_us(), before, strict=True)]
    return Sample(sum(used) / done, max(used) / done, done / elapsed)
