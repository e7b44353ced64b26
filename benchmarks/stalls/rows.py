"""What the table is made of: data sets, and rows of commands that run on them."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import hiredis

from benchmarks.cliffs.connection import Command, Connection
from benchmarks.cliffs.servers import Server

FULL_SIZE = 200_000
BATCH = 5000
END = b"end of the row"

Action = Callable[[], list[str]]
"""Sends the measured requests, and returns their errors."""


@dataclass(frozen=True, slots=True)
class Size:
    """The number of elements in a collection, which also scales the limits below `FULL_SIZE`."""

    elements: int

    def of(self, limit: int) -> int:
        """Return the share of a limit that a run of this size uses."""
        return max(1, min(limit, limit * self.elements // FULL_SIZE))


class Row(Protocol):
    """Requests that are measured together."""

    title: str
    writes: bool
    """Whether they change data. A log entry is applied in one step, so a long hold is then only listed."""

    def prepare(self, server: Server, size: Size) -> Action:
        """Do what should not be measured, and return the rest."""


@dataclass(frozen=True, eq=False)
class DataSet:
    """Data that is built once, for rows that run in order. Any row must also work alone."""

    name: str
    build: Callable[[Server, Size], None]
    rows: Sequence[Row]
    runs_on_peers: bool = True

    def name_of(self, row: Row) -> str:
        """Return the name that the table shows, and that `--only` matches."""
        return f"{self.name}: {row.title}"


@dataclass(frozen=True, slots=True)
class Commands:
    """A row of commands that each of `clients` connections sends at once, before it disconnects.

    Without `make`, the title is the command, and `{half}` in it is half of the elements.
    """

    title: str
    make: Callable[[Size], list[Command]] | None = None
    before: Callable[[Server, Size], object] | None = None
    clients: int = 1
    port_offset: int = 0
    writes: bool = False

    def commands(self, size: Size) -> list[Command]:
        """Return the commands of one client."""
        return self.make(size) if self.make else [(*self.title.format(half=size.elements // 2).split(),)]

    def prepare(self, server: Server, size: Size) -> Action:
        """Remove what earlier rows have stored in the key `other`, and call `before`."""
        server.admin("DEL", "other")
        if self.before:
            self.before(server, size)
        port = server.ports[0] + self.port_offset
        return partial(concurrently, self.clients, partial(send, port, self.commands(size)))


read = Commands
write = partial(Commands, writes=True)


def concurrently(clients: int, action: Action) -> list[str]:
    """Run an action on several threads, and return the first error."""
    with ThreadPoolExecutor(clients) as pool:
        futures = [pool.submit(action) for _ in range(clients)]
    return [error for future in futures for error in future.result()][:1]


def send(port: int, commands: Sequence[Command]) -> list[str]:
    """Send commands while reading their replies, and return the errors among those."""
    errors: list[str] = []
    with ThreadPoolExecutor(1) as pool, closing(Connection(port)) as connection:
        pool.submit(connection.send, [*commands, ("PING", END)])  # SUBSCRIBE has many replies.
        while True:
            for reply in connection.receive(with_errors=True):
                if reply in (END, [b"pong", END]):
                    return errors
                parts = reply[-1:] if isinstance(reply, list) else [reply]
                errors += [str(part)[:80] for part in parts if isinstance(part, hiredis.ReplyError)]


def load(server: Server, count: int, commands: Callable[[range], Iterable[Command]]) -> None:
    """Send the commands for each batch of the numbers below `count`."""
    with closing(server.connect()) as connection:
        for start in range(0, count, BATCH):
            connection.pipeline([*commands(range(start, min(count, start + BATCH)))])


def member(number: int) -> str:
    """Return the name of an element or key."""
    return f"member-{number:09}"


def copy(server: Server, size: Size) -> None:
    """Copy the key `big` to `other`, for a row that destroys it."""
    server.admin("COPY", "big", "other")
