"""The cost of an operation on more nodes, and on more shards."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from benchmarks.cliffs.connection import Command, Connection
from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.servers import VALUE, Server, comity, settle
from benchmarks.scale.load import Figures, Round, System, connected, drive, reshard, successes
from comity.placement.slots import slot_of

KEYS = [b"key:%d" % number for number in range(5000)]
CLUSTER_PORT_OFFSET = 300
WARM_UP_S, RUN_S = 0.2, 1.0

KeysByPort = dict[int, list[bytes]]


@contextmanager
def _clusters(system: System, port: int, *shapes: tuple[int, int]) -> Iterator[list[Server]]:
    """Run a cluster with three replicas for each number of nodes and shards."""
    with ExitStack() as stack:
        servers = []
        for nodes, shards in shapes:
            servers.append(stack.enter_context(comity(system, port, nodes, "--cluster-ports")))
            reshard(servers[-1], shards, "REPLICAS", 3)
            servers[-1].fill()
            port += nodes
        for server in servers:
            server.wait_for_even_leaders()
            server.admin("CONFIG", "SET", "comity-balance", "no")  # These clients follow no redirections.
        yield servers


def _ordinary(server: Server) -> KeysByPort:
    return dict.fromkeys(server.ports, KEYS)


def _by_slot(server: Server) -> KeysByPort:
    owned: KeysByPort = {}
    with closing(Connection(server.ports[0] + CLUSTER_PORT_OFFSET)) as connection:
        for first, last, (_, port, *_), *_ in connection("CLUSTER", "SLOTS"):
            owned.setdefault(port, []).extend(key for key in KEYS if first <= slot_of(key) <= last)
    return owned


def _sample(server: Server, keys: KeysByPort, clients_per_node: int, command: str) -> Sample:
    ports, value = [*keys] * clients_per_node, [VALUE] * (command == "SET")
    with connected(ports) as connections:
        keys_of = {connection: keys[port] for connection, port in zip(connections, ports, strict=True)}

        def pipeline(connection: Connection) -> list[Command]:
            return [(command, random.choice(keys_of[connection]), *value)]

        drive(connections, pipeline, WARM_UP_S)
        before, began_s = server.cpu_us(), time.monotonic()
        done = successes(drive(connections, pipeline, RUN_S))
        seconds = time.monotonic() - began_s
        used = [after - earlier for after, earlier in zip(server.cpu_us(), before, strict=True)]
    settle(server, 0.3)
    return Sample(sum(used) / done, max(used) / done, done / seconds)


@contextmanager
def nine_nodes(system: System, port: int, clients_per_node: int) -> Iterator[Round]:
    """Compare nine nodes with three. Each node leads one shard. Perfect scaling gives a gain of 3."""

    def run() -> Figures:
        figures = {}
        for kind, keys in (("ordinary", _ordinary), ("cluster", _by_slot)):
            for command in ("SET", "GET"):
                three, nine = (_sample(each, keys(each), clients_per_node, command) for each in servers)
                figures |= {
                    f"{kind} {command}, 3 nodes (µs)": three.cpu_us,
                    f"{kind} {command}, 9 nodes (µs)": nine.cpu_us,
                    f"{kind} {command}, busiest of 9 (µs)": nine.busiest_us,
                    f"{kind} {command}, gain": three.busiest_us / nine.busiest_us,
                }
        return figures

    with _clusters(system, port, (3, 3), (9, 9)) as servers:
        yield run


@contextmanager
def many_shards(system: System, port: int) -> Iterator[Round]:
    """Compare 256 shards with 16, on three nodes. 32 ordinary clients use one node."""

    def run() -> Figures:
        figures = {}
        for command in ("GET", "SET"):
            few, many = (_sample(each, {each.ports[0]: KEYS}, 32, command).cpu_us for each in servers)
            figures |= {
                f"{command}, 16 shards (µs)": few,
                f"{command}, 256 shards (µs)": many,
                f"{command}, 256 / 16": many / few,
            }
        for server in servers:
            settle(server, 5)
        return figures

    with _clusters(system, port, (3, 16), (3, 256)) as servers:
        yield run
