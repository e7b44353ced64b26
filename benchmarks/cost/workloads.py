"""The counted workloads: clients at the leader of three nodes with default settings."""

import asyncio
import gc
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import hiredis

from benchmarks.cost.counter import count_bytecodes
from benchmarks.cost.virtual import virtual_environment
from comity.server.config import ServerConfig
from comity.server.node import Node

NODES = (1, 2, 3)
VALUE = b"v" * 256
KEYS = 256
COLLECTIONS = 4  # Of each type.
ELEMENTS = 1000  # Of each type, before it is measured.
SETTLE_S = 3.0
CATCH_UP_S = 0.06  # Longer than followers postpone applying an entry.
TIMEOUT_S = 60.0  # Of virtual time.


JOB_SCRIPT = b"""local id = redis.call('INCR', KEYS[1])
redis.call('HSET', 'app:job:' .. id, 'name', 'n', 'data', 'd')
redis.call('LPUSH', KEYS[2], id)
redis.call('XADD', KEYS[3], 'MAXLEN', '~', 1000, '*', 'id', id)
return id"""
LIMITER_SCRIPT = b"""local hits = redis.call('INCR', KEYS[1])
if hits == 1 then redis.call('PEXPIRE', KEYS[1], 600000) end
return hits"""
RESTRICTED_USER = b"ACL SETUSER app on >secret ~app:* +@all -@admin -@dangerous".split()

Commands = Callable[[int], Sequence[bytes]]
"""Returns a command, given its number."""


class Workload(NamedTuple):
    """In each round, every client sends one command and waits for the reply."""

    commands: Commands
    clients: int = 64
    rounds: int = 4
    # Between the starts of two rounds. It fixes the share of periodic work, such as heartbeats.
    interval_s: float = 0.01
    # The commands that create the data beforehand, if not the workload's own, and their number.
    fill: Commands | None = None
    fill_count: int = ELEMENTS
    is_restricted: bool = False
    is_transaction: bool = False
    """Whether each command is sent twice, between MULTI and EXEC."""


def _set(number: int) -> Sequence[bytes]:
    return b"SET", b"key%04d" % (number % KEYS), VALUE


def _get(number: int) -> Sequence[bytes]:
    return b"GET", b"key%04d" % (number % KEYS)


def _set_with_ttl(number: int) -> Sequence[bytes]:
    return b"SET", b"ttl%04d" % (number % KEYS), VALUE, b"EX", b"3600"


def _on_collections(name: bytes, prefix: bytes, arguments: Commands) -> Commands:
    return lambda number: (name, b"%b%d" % (prefix, number % COLLECTIONS), *arguments(number))


def _element(number: int) -> bytes:
    return b"element%d" % (number % ELEMENTS)


_lpush = _on_collections(b"LPUSH", b"list", lambda _: [VALUE])
_rpop = _on_collections(b"RPOP", b"list", lambda _: [])
_hset = _on_collections(b"HSET", b"hash", lambda number: [_element(number), b"%0256d" % number])
_sadd = _on_collections(b"SADD", b"set", lambda number: [b"%d" % number])
_xadd = _on_collections(b"XADD", b"stream", lambda _: [b"*", b"field", b"value"])
_zadd = _on_collections(b"ZADD", b"zset", lambda number: [b"%d" % (number**2 % 9973), _element(number)])
_MIX = (_set, _set_with_ttl, _lpush, _rpop, _hset, _sadd, _xadd, _zadd)


def _mixed(number: int) -> Sequence[bytes]:
    return _MIX[number % len(_MIX)](number // len(_MIX))


def _add_job(number: int) -> Sequence[bytes]:
    keys = [b"app:%b%d" % (name, number % COLLECTIONS) for name in (b"id", b"waiting", b"events")]
    return b"EVAL", JOB_SCRIPT, b"3", *keys


def _first_hit(number: int) -> Sequence[bytes]:
    return b"EVAL", LIMITER_SCRIPT, b"1", b"limit%d" % number


# Each workload of SET or GET spans 0.4 s, a multiple of the nodes' report interval, at a rate close to that
# of real nodes. The others have few rounds, to save test time.
WORKLOADS = {
    "set_1_client": Workload(_set, clients=1, rounds=200, interval_s=0.002, fill_count=KEYS),
    "get_1_client": Workload(_get, clients=1, rounds=400, interval_s=0.001, fill=_set, fill_count=KEYS),
    "set_64_clients": Workload(_set, rounds=40),
    "get_64_clients": Workload(_get, rounds=80, interval_s=0.005, fill=_set),
    "lpush_64_clients": Workload(_lpush),
    "rpop_64_clients": Workload(_rpop, fill=_lpush),
    "hset_64_clients": Workload(_hset),
    "sadd_64_clients": Workload(_sadd),
    "xadd_64_clients": Workload(_xadd),
    "zadd_64_clients": Workload(_zadd),
    "set_with_ttl_64_clients": Workload(_set_with_ttl),
    "mixed_64_clients": Workload(_mixed),
    "transaction_64_clients": Workload(_set, is_transaction=True),
    "script_64_clients": Workload(_add_job, rounds=2, fill_count=128),
    "restricted_script_64_clients": Workload(_add_job, rounds=2, fill_count=128, is_restricted=True),
    "limiter_64_clients": Workload(_first_hit, rounds=2, fill_count=128),
}
WARM_UP_ROUNDS = 10


class Client(asyncio.Protocol):
    """Sends one command at a time."""

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def send(self, *args: bytes, is_transaction: bool = False) -> asyncio.Future[bytes]:
        self.reply = asyncio.get_running_loop().create_future()
        commands = [(b"MULTI",), args, args, (b"EXEC",)] if is_transaction else [args]
        self.transport.write(b"".join(map(hiredis.pack_command, commands)))
        return self.reply

    def data_received(self, data: bytes) -> None:
        if not data.endswith(b"+QUEUED\r\n"):
            self.reply.set_result(data)


def measure(seed: int = 0) -> dict[str, dict[str, float]]:
    """Return the bytecodes per command of every workload, summed over the nodes, by source file."""
    with tempfile.TemporaryDirectory() as directory, virtual_environment(seed) as loop:
        return loop.run_until_complete(asyncio.wait_for(_measure(Path(directory)), TIMEOUT_S))


async def _measure(directory: Path) -> dict[str, dict[str, float]]:
    loop = asyncio.get_running_loop()
    (directory / "key").write_text("0" * 64)
    nodes = [Node(settings_of(node, directory), lambda *_, **__: None) for node in NODES]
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
            await _prepare(workload, clients)
            counts = await _count(workload, clients)
            results[name] = {file: n / (workload.rounds * workload.clients) for file, n in counts.items()}
            for client in clients:
                client.transport.close()
        return results
    finally:
        for node in nodes:
            await node.close()


def settings_of(node: int, directory: Path, members: Sequence[int] = NODES) -> ServerConfig:
    return ServerConfig(
        node=node,
        data=str(directory / str(node)),
        redis=f"127.0.0.1:{7000 + node}",
        peer=f"127.0.0.1:{7100 + node}",
        admin="",
        members=",".join(f"{each}=127.0.0.1:{7100 + each}" for each in members),
        key_file=str(directory / "key"),
        reserve_bytes=0,
    )


async def _count(workload: Workload, clients: list[Client]) -> Counter[str]:
    gc.collect()  # Finalizers of earlier garbage must not run within the count.
    with count_bytecodes() as counts:
        await _run(workload, clients)
    return counts


async def _prepare(workload: Workload, clients: list[Client]) -> None:
    """Write every key or element, and leave caches and batching in their steady state."""
    if workload.is_restricted:
        await asyncio.sleep(SETTLE_S)  # Or its two rounds would pay for a flush of the earlier workloads.
        await _expect_success(clients[0].send(*RESTRICTED_USER))
        for client in clients:
            await _expect_success(client.send(b"AUTH", b"app", b"secret"))
    rounds = -(-workload.fill_count // workload.clients)
    await _run(workload._replace(commands=workload.fill or workload.commands, rounds=rounds), clients, 100)
    if workload.rounds > WARM_UP_ROUNDS:
        await _run(workload._replace(rounds=WARM_UP_ROUNDS), clients)
    else:
        await asyncio.sleep(CATCH_UP_S)


async def _expect_success(reply: asyncio.Future[bytes]) -> None:
    if (await reply).startswith((b"-", b"$-1")):
        raise RuntimeError(f"unexpected reply: {reply.result()!r}")


async def _run(workload: Workload, clients: list[Client], first_round: int = 0) -> None:
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    for round_number in range(workload.rounds):
        numbered = enumerate(clients, (first_round + round_number) * len(clients))
        for reply in [
            client.send(*workload.commands(number), is_transaction=workload.is_transaction)
            for number, client in numbered
        ]:
            await _expect_success(reply)
        await asyncio.sleep(start_s + (round_number + 1) * workload.interval_s - loop.time())
    if workload.rounds < WARM_UP_ROUNDS:  # Unapplied entries would distort the count of a short run.
        await asyncio.sleep(CATCH_UP_S)
