"""Count the work per command on several nodes: `python -m benchmarks.cost.scaling --nodes 3 9`.

Each node has a virtual processor. Its bytecodes and socket writes take time, during which input waits, so
batches grow under load as they do on separate machines. Clients send their next command at once.
"""

import argparse
import asyncio
import contextvars
import random
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.cost import virtual
from benchmarks.cost.counter import count_bytecodes
from benchmarks.cost.workloads import VALUE, Client, settings_of
from comity.node.control.reconciler import STABLE_PEER_NS
from comity.node.host import Host
from comity.node.runtime.turn import Turn
from comity.ops.settled import unsettled_reasons
from comity.server.node import Node

BYTECODE_S, WRITE_S = 40e-9, 15e-6
KEYS = [b"key%d" % number for number in range(500)]
WARM_UP_ROUNDS = 2
CLIENTS = 0
_owner = contextvars.ContextVar("owner", default=CLIENTS)
_run_callback, _turn = asyncio.Handle._run, Host.turn


class Processors:
    """Charges each callback of the event loop to the node that it belongs to."""

    def __init__(self, loop: virtual.VirtualLoop) -> None:
        self.loop = loop
        self.by_file: Counter[str] = Counter()
        self.by_node: Counter[int] = Counter()
        self.events: Counter[str] = Counter()
        self.free_s: dict[int, float] = defaultdict(float)
        self.polled_s: dict[int, float] = {}

    def run(self, handle: Any) -> None:
        node, before, writes = (
            handle._context.get(_owner, CLIENTS),
            sum(self.by_file.values()),
            self.events["writes"],
        )
        _run_callback(handle)
        if node != CLIENTS and (count := sum(self.by_file.values()) - before) > 0:
            self.by_node[node] += count
            took_s = count * BYTECODE_S + (self.events["writes"] - writes) * WRITE_S
            self.free_s[node] = max(self.free_s[node], self.loop.time()) + took_s

    def turn(self, host: Host) -> Turn:
        self.events["turns"] += 1
        return _turn(host)

    def write(self, transport: Any, data: bytes) -> None:
        sender = _owner.get()
        self.events["writes"] += sender != CLIENTS
        self.events["frames"] += CLIENTS not in (sender, transport.remote.context.get(_owner, CLIENTS))
        if not transport._unsent:
            self.loop.call_soon(self._send, transport)
        transport._unsent.append(bytes(data))

    def _send(self, transport: Any) -> None:
        arrival_s = max(self.free_s[_owner.get()], self.loop.time()) + virtual.LATENCY_S
        self.loop.call_at(arrival_s, self._receive, transport, context=transport.remote.context)

    def _receive(self, transport: Any) -> None:
        node, now_s = _owner.get(), self.loop.time()
        if self.free_s[node] > now_s + 1e-6 and self.polled_s.get(node) != now_s:
            self.loop.call_at(self.free_s[node], self._receive, transport)
        else:
            self.polled_s[node] = now_s
            transport._deliver()


async def _connect(node: Node) -> Client:
    return (await asyncio.get_running_loop().create_connection(Client, "127.0.0.1", node.redis_port))[1]


async def _start(number: int, count: int, directory: Path) -> Node:
    _owner.set(number)
    node = Node(settings_of(number, directory, range(1, count + 1)), lambda *_, **__: None)
    await node.open()
    await node.wait_until_ready()
    return node


async def _shard(nodes: list[Node], shards: int) -> None:
    client = await _connect(nodes[0])
    command = b"KEYSPACE ALTER default SHARDS %d REPLICAS 3" % shards
    while (await client.send(*command.split()))[:1] == b"-":
        await asyncio.sleep(0.5)
    while unsettled_reasons({number: node.driver.host.status() for number, node in enumerate(nodes, 1)}):
        await asyncio.sleep(0.5)
    await asyncio.sleep(STABLE_PEER_NS / 1e9 + 2)  # Only then do the leaders spread.


def _led_keys(node: Node) -> list[bytes]:
    table = node.driver.host.router.tables[0]
    return [key for key in KEYS if getattr(table.route_key(key), "is_leader", False)]


async def _count(cpus: Processors, clients: dict[Client, list[bytes]], name: str, options: Any) -> None:
    first, total = WARM_UP_ROUNDS * len(clients), options.rounds * len(clients)
    done, marks, values = 0, [], [VALUE] * (name == "SET")

    async def drive(client: Client, keys: list[bytes]) -> None:
        nonlocal done
        while done < first + total:
            reply = await client.send(name.encode(), keys[int(random.random() * len(keys))], *values)
            assert reply[:1] != b"-", reply
            done += 1
            if done in (first, first + total):
                marks.append((dict(cpus.by_file), dict(cpus.by_node), dict(cpus.events), cpus.loop.time()))

    with count_bytecodes() as cpus.by_file:
        await asyncio.gather(*map(drive, clients, clients.values()))
    by_file, by_node, events = (Counter(marks[1][at]) - Counter(marks[0][at]) for at in range(3))
    rates = "".join(f"  {kind} {events[kind] / total:.3f}" for kind in ("frames", "turns", "syncs"))
    print(
        f"  {name}: bytecodes {by_node.total() / total:,.0f}  busiest {max(by_node.values()) / total:,.0f}"
        f"{rates}  {total / (marks[1][3] - marks[0][3]):,.0f} per virtual second"
    )
    for file, count in by_file.most_common(options.files):
        print(f"{count / total:>12,.0f}  {file.rpartition('/comity/')[2]}")
    await asyncio.sleep(0.2)


async def _measure(cpus: Processors, count: int, directory: Path, options: Any) -> None:
    (directory / "key").write_text("0" * 64)
    nodes = await asyncio.gather(*[_start(number, count, directory) for number in range(1, count + 1)])
    try:
        await _shard(nodes, options.shards or count)
        shards = [node.driver.host.router.tables[0].groups() for node in nodes]
        roles = [[group.is_leader for group in groups if hasattr(group, "core")] for groups in shards]
        print(f"{count} nodes: leaders {list(map(sum, roles))}, replicas {list(map(len, roles))}")
        keys = {node: _led_keys(node) if options.cluster else KEYS for node in nodes[: options.entry_nodes]}
        clients = {
            await _connect(node): keys[node] for node in keys if keys[node] for _ in range(options.clients)
        }
        for name in options.commands:
            await _count(cpus, clients, name, options)
    finally:
        for node in nodes:
            await node.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cost.scaling", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 9])
    parser.add_argument("--shards", type=int, help="the default is one for each node")
    parser.add_argument("--clients", type=int, default=32, help="for each node")
    parser.add_argument(
        "--entry-nodes", type=int, help="the number of nodes with clients; the default is all"
    )
    parser.add_argument("--cluster", action="store_true", help="send each command to its shard's leader")
    parser.add_argument("--commands", nargs="+", choices=["SET", "GET"], default=["SET", "GET"])
    parser.add_argument("--rounds", type=int, default=6, help="the counted commands for each client")
    parser.add_argument("--files", type=int, default=0, metavar="N", help="also list the N costliest files")
    options = parser.parse_args()
    for count in options.nodes:
        _run_cluster(count, options)


def _method(function: Any) -> Any:
    def method(*args: Any) -> Any:
        return function(*args)

    return method


def _run_cluster(count: int, options: Any) -> None:
    with tempfile.TemporaryDirectory() as directory, virtual.virtual_environment(0) as loop:
        cpus = Processors(loop)

        def on_sync(descriptor: int) -> None:
            cpus.events["syncs"] += 1

        with (
            mock.patch.object(asyncio.Handle, "_run", _method(cpus.run)),
            mock.patch.object(Host, "turn", _method(cpus.turn)),
            mock.patch.object(virtual.MemoryTransport, "write", _method(cpus.write)),
            mock.patch("os.fdatasync", on_sync),
        ):
            loop.run_until_complete(asyncio.wait_for(_measure(cpus, count, Path(directory), options), 120))


if __name__ == "__main__":
    main()
