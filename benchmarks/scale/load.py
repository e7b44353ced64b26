"""What the experiments share: their interface, and clients that repeat a pipeline."""

from __future__ import annotations

import selectors
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager

import hiredis

from benchmarks.cliffs.connection import Command, Connection
from benchmarks.cliffs.servers import Program, Server

Figures = dict[str, float]
"""The figures of one round, by title."""
Round = Callable[[], Figures]
System = Program | str
"""A build of comity, or the name of a peer."""
Experiment = Callable[[System, int], AbstractContextManager[Round]]
"""Prepares a system on the ports from the given one, and provides the function that runs a round."""


@contextmanager
def connected(ports: Iterable[int]) -> Iterator[list[Connection]]:
    """Open a connection for each port."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Connection(port))) for port in ports]


def drive(
    connections: Iterable[Connection], pipeline: Callable[[Connection], Sequence[Command]], seconds: float
) -> Counter[str]:
    """Let each connection send pipelines for `seconds`, and count the replies as "ok" or by error code."""
    outcomes: Counter[str] = Counter()
    awaited: dict[Connection, int] = {}
    end_s = time.monotonic() + seconds

    def send(connection: Connection) -> None:
        connection.send(commands := pipeline(connection))
        awaited[connection] = len(commands)

    with selectors.DefaultSelector() as selector:
        for connection in connections:
            selector.register(connection.socket, selectors.EVENT_READ, connection)
            send(connection)
        while awaited:
            if not (events := selector.select(120)):
                raise TimeoutError("no reply for 120 s")
            for connection in (event.data for event, _ in events):
                for reply in connection.receive(with_errors=True):
                    outcomes[str(reply).split()[0] if isinstance(reply, hiredis.ReplyError) else "ok"] += 1
                    awaited[connection] -= 1
                if not awaited[connection]:
                    del awaited[connection]
                    if time.monotonic() < end_s:
                        send(connection)
    return outcomes


def successes(outcomes: Counter[str]) -> int:
    """Return the number of commands, all of which must have succeeded."""
    assert outcomes.keys() == {"ok"}, outcomes
    return outcomes["ok"]


def cpu_us_of(server: Server, work: Callable[[], object]) -> float:
    """Return the CPU time that a server uses during `work`."""
    before = sum(server.cpu_us())
    work()
    return sum(server.cpu_us()) - before


def reshard(server: Server, shards: int, *options: object) -> None:
    """Give the default keyspace this many shards, and wait until its keys have moved."""
    server.change("KEYSPACE", "ALTER", "default", "SHARDS", shards, *options, seconds=600)
