"""What the experiments share: their interface, and clients that repeat a pipeline."""

import random
import selectors
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager

import hiredis

from benchmarks.cliffs.connection import Command, Connection
from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.servers import VALUE, Program, Server, settle
from comity.placement.slots import slot_of

KEYS = [b"key:%d" % number for number in range(5000)]
CLUSTER_PORT_OFFSET = 300
WARM_UP_SHARE = 0.2
"""The length of the warm-up, as a share of the run's."""

KeysByPort = dict[int, list[bytes]]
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


def by_slot(server: Server) -> KeysByPort:
    """Divide `KEYS` among the cluster ports, as a cluster client does."""
    owned: KeysByPort = {}
    with closing(Connection(server.ports[0] + CLUSTER_PORT_OFFSET)) as connection:
        for first, last, (_, port, *_), *_ in connection("CLUSTER", "SLOTS"):
            owned.setdefault(port, []).extend(key for key in KEYS if first <= slot_of(key) <= last)
    return owned


def sample(
    server: Server, keys: KeysByPort, clients_per_node: int, command: str, depth: int = 1, run_s: float = 1
) -> Sample:
    """Measure SET or GET, which the clients of each port send for its keys in pipelines of `depth`."""
    ports, value = [*keys] * clients_per_node, [VALUE] * (command == "SET")
    with connected(ports) as connections:
        keys_of = {connection: keys[port] for connection, port in zip(connections, ports, strict=True)}

        def pipeline(connection: Connection) -> list[Command]:
            return [(command, key, *value) for key in random.choices(keys_of[connection], k=depth)]

        drive(connections, pipeline, WARM_UP_SHARE * run_s)
        before, began_s = server.cpu_us(), time.monotonic()
        done = successes(drive(connections, pipeline, run_s))
        seconds = time.monotonic() - began_s
        used = [after - earlier for after, earlier in zip(server.cpu_us(), before, strict=True)]
    settle(server, 0.3)
    return Sample(sum(used) / done, max(used) / done, done / seconds)


def cpu_us_of(server: Server, work: Callable[[], object]) -> float:
    """Return the CPU time that a server uses during `work`."""
    before = sum(server.cpu_us())
    work()
    return sum(server.cpu_us()) - before


def reshard(server: Server, shards: int, *options: object) -> None:
    """Give the default keyspace this many shards, and wait until its keys have moved."""
    server.change("KEYSPACE", "ALTER", "default", "SHARDS", shards, *options, seconds=600)
