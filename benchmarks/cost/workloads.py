"""The counted workloads: clients at the leader of three nodes with default settings."""

import asyncio
import gc
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.cost.counter import count_bytecodes
from benchmarks.cost.virtual import virtual_environment
from comity.server.config import ServerConfig
from comity.server.node import Node

NODES = (1, 2, 3)
VALUE = b"v" * 256
KEYS = 256
ELEMENTS = 1000  # Of a collection, before it is measured.
SETTLE_S = 3.0
CATCH_UP_S = 0.06  # Longer than followers postpone applying an entry.
TIMEOUT_S = 60.0  # Of virtual time.


class Workload(NamedTuple):
    """In each round, every client sends one command and waits for the reply."""

    command: bytes
    clients: int
    rounds: int
    # Between the starts of two rounds. It fixes the share of periodic work, such as heartbeats.
    interval_s: float
    # For a write on one collection: its arguments after the key, given the number of the command.
    arguments: Callable[[int], Sequence[bytes]] | None = None


def _on_collection(command: bytes, arguments: Callable[[int], Sequence[bytes]]) -> Workload:
    """Return a workload in which 64 clients write to one key. It has few rounds, to save test time."""
    return Workload(command, clients=64, rounds=5, interval_s=0.01, arguments=arguments)


def _element(number: int) -> bytes:
    return b"element%d" % (number % ELEMENTS)


_PUSH = _on_collection(b"LPUSH", lambda _: [VALUE])

# Each workload on strings spans 0.4 s, a multiple of the nodes' report interval, at a rate close to that of
# real nodes.
WORKLOADS = {
    "set_1_client": Workload(b"SET", clients=1, rounds=200, interval_s=0.002),
    "get_1_client": Workload(b"GET", clients=1, rounds=400, interval_s=0.001),
    "set_64_clients": Workload(b"SET", clients=64, rounds=40, interval_s=0.01),
    "get_64_clients": Workload(b"GET", clients=64, rounds=80, interval_s=0.005),
    "lpush_64_clients": _PUSH,
    "rpop_64_clients": _on_collection(b"RPOP", lambda _: []),
    "hset_64_clients": _on_collection(b"HSET", lambda number: [_element(number), b"%0256d" % number]),
    "sadd_64_clients": _on_collection(b"SADD", lambda number: [b"%d" % number]),
    "xadd_64_clients": _on_collection(b"XADD", lambda _: [b"*", b"field", b"value"]),
    "zadd_64_clients": _on_collection(b"ZADD", lambda number: [b"%d" % (number**2 % 9973), _element(number)]),
}


class Client(asyncio.Protocol):
    """Sends one command at a time."""

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def send(self, *args: bytes) -> asyncio.Future[bytes]:
        self.reply = asyncio.get_running_loop().create_future()
        bulks = b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)
        self.transport.write(b"*%d\r\n%s" % (len(args), bulks))
        return self.reply

    def data_received(self, data: bytes) -> None:
        self.reply.set_result(data)


def measure(seed: int = 0) -> dict[str, dict[str, float]]:
    """Return the bytecodes per command of every workload, summed over the nodes, by source file."""
    with tempfile.TemporaryDirectory() as directory, virtual_environment(seed) as loop:
        return loop.run_until_complete(asyncio.wait_for(_measure(Path(directory)), TIMEOUT_S))


async def _measure(directory: Path) -> dict[str, dict[str, float]]:
    loop = asyncio.get_running_loop()
    (directory / "key").write_text("0" * 64)
    nodes = [Node(_settings(node, directory), lambda *_, **__: None) for node in NODES]
    try:
        for node in nodes:
            await node.open()
        for node in nodes:
            await node.wait_until_ready()
        await asyncio.sleep(SETTLE_S)
        (leader,) = (node for node in nodes if node.driver.host.metadata_group.is_leader)
        results = {}
        for name, workload in WORKLOADS.items():
            clients = [
                (await loop.create_connection(Client, "127.0.0.1", leader.redis_port))[1]
                for _ in range(workload.clients)
            ]
            # The warm-up writes every key or element, and leaves caches and batching in their steady state.
            if workload.arguments is None:
                await _run(workload._replace(command=b"SET", rounds=KEYS // workload.clients), clients)
                await _run(workload._replace(rounds=10), clients)
            else:
                await clients[0].send(b"DEL", b"collection")
                fill = _PUSH if workload.command == b"RPOP" else workload
                await _run(fill._replace(rounds=ELEMENTS // workload.clients + 1), clients, first_round=100)
            counts = await _count(workload, clients)
            results[name] = {file: n / (workload.rounds * workload.clients) for file, n in counts.items()}
            for client in clients:
                client.transport.close()
        return results
    finally:
        for node in nodes:
            await node.close()


def _settings(node: int, directory: Path) -> ServerConfig:
    return ServerConfig(
        node=node,
        data=str(directory / str(node)),
        redis=f"127.0.0.1:{7000 + node}",
        peer=f"127.0.0.1:{7100 + node}",
        admin="",
        members=",".join(f"{each}=127.0.0.1:{7100 + each}" for each in NODES),
        key_file=str(directory / "key"),
        reserve_bytes=0,
    )


async def _count(workload: Workload, clients: list[Client]) -> Counter[str]:
    gc.collect()  # Finalizers of earlier garbage must not run within the count.
    with count_bytecodes() as counts:
        await _run(workload, clients)
    return counts


def _command(workload: Workload, number: int) -> Sequence[bytes]:
    if workload.arguments is not None:
        return [workload.command, b"collection", *workload.arguments(number)]
    return [workload.command, b"key%04d" % (number % KEYS), *([VALUE] if workload.command == b"SET" else [])]


def _is_expected(command: bytes, reply: bytes) -> bool:
    if command in (b"GET", b"RPOP"):
        return reply == b"$%d\r\n%s\r\n" % (len(VALUE), VALUE)
    return reply == b"+OK\r\n" if command == b"SET" else reply[:1] in (b":", b"$")


async def _run(workload: Workload, clients: list[Client], first_round: int = 0) -> None:
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    for round_number in range(workload.rounds):
        first = (first_round + round_number) * len(clients)
        replies = [client.send(*_command(workload, number)) for number, client in enumerate(clients, first)]
        for reply in replies:
            if not _is_expected(workload.command, await reply):
                raise RuntimeError(f"unexpected reply to {workload.command.decode()}: {reply.result()!r}")
        await asyncio.sleep(start_s + (round_number + 1) * workload.interval_s - loop.time())
    if workload.arguments is not None:  # Unapplied entries would distort the count of this short run.
        await asyncio.sleep(CATCH_UP_S)
