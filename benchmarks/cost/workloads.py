"""The counted workloads: clients at the leader of three nodes with default settings."""

import asyncio
import gc
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from benchmarks.cost.counter import count_bytecodes
from benchmarks.cost.virtual import virtual_environment
from comity.server.config import ServerConfig
from comity.server.node import Node

NODES = (1, 2, 3)
VALUE = b"v" * 256
KEYS = 256
SETTLE_S = 3.0
TIMEOUT_S = 60.0  # Of virtual time.


class Workload(NamedTuple):
    """In each round, every client sends one command and waits for the reply."""

    command: bytes
    clients: int
    rounds: int
    # Between the starts of two rounds. It fixes the share of periodic work, such as heartbeats.
    interval_s: float


# Each workload spans 0.4 s, a multiple of the nodes' report interval, at a rate close to that of real nodes.
WORKLOADS = {
    "set_1_client": Workload(b"SET", clients=1, rounds=200, interval_s=0.002),
    "get_1_client": Workload(b"GET", clients=1, rounds=400, interval_s=0.001),
    "set_64_clients": Workload(b"SET", clients=64, rounds=40, interval_s=0.01),
    "get_64_clients": Workload(b"GET", clients=64, rounds=80, interval_s=0.005),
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
            # The warm-up writes every key, and leaves caches and batching in their steady state.
            await _run(workload._replace(command=b"SET", rounds=KEYS // workload.clients), clients)
            await _run(workload._replace(rounds=10), clients)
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


async def _run(workload: Workload, clients: list[Client]) -> None:
    loop = asyncio.get_running_loop()
    writes = workload.command == b"SET"
    expected = b"+OK\r\n" if writes else b"$%d\r\n%s\r\n" % (len(VALUE), VALUE)
    start_s = loop.time()
    for round_number in range(workload.rounds):
        first = round_number * len(clients)
        replies = [
            client.send(workload.command, b"key%04d" % (number % KEYS), *([VALUE] if writes else []))
            for number, client in enumerate(clients, first)
        ]
        for reply in replies:
            if await reply != expected:
                raise RuntimeError(f"unexpected reply to {workload.command.decode()}: {reply.result()!r}")
        await asyncio.sleep(start_s + (round_number + 1) * workload.interval_s - loop.time())
