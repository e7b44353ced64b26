"""Count to 100 with `comity.Client` and with `comity.AsyncClient` while the leader is killed.

`check_install.py` runs this in a new environment, in the directory of a `comity up --no-restart`. The only
argument is the Redis port of node 1.
"""

import asyncio
import platform
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from importlib.metadata import version
from pathlib import Path

import redis

import comity

COMITY = Path(sys.executable).with_name("comity")
TOTAL, KILL_AT, DEAD_BY = 100, 20, 80


async def count(increment: Callable[[], Awaitable[int]], started: asyncio.Event, dead: asyncio.Event) -> None:
    """Increment a counter, and require every result. The last increments wait until the leader is dead."""
    for expected in range(1, TOTAL + 1):
        if expected == KILL_AT:
            started.set()
        elif expected == DEAD_BY:
            await dead.wait()
        elif started.is_set() and not dead.is_set():
            await asyncio.sleep(0.02)  # Spreads the increments over the time that `comity kill` takes.
        result = await increment()
        assert result == expected, f"increment {expected} returned {result}"


def kill_leader(base_port: int) -> int:
    """Kill the leader, wait until its port is closed, and return its number."""
    ports = {node: base_port + node - 1 for node in (1, 2, 3)}
    deadline_s = time.monotonic() + 10
    while not (leader := next((node for node, port in ports.items() if is_leader(port)), 0)):
        assert time.monotonic() < deadline_s, "no node is the leader"
        time.sleep(0.01)
    subprocess.run([COMITY, "kill", str(leader)], check=True, stdout=subprocess.DEVNULL)
    deadline_s = time.monotonic() + 10
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", ports[leader])):
                return leader
        assert time.monotonic() < deadline_s, f"node {leader} still accepts connections"
        time.sleep(0.01)


def is_leader(port: int) -> bool:
    """Whether the node at this port leads the default keyspace."""
    with redis.Redis("127.0.0.1", port) as node:
        return node.info("replication")["comity_role"] == "leader"


async def main(base_port: int) -> None:
    """Run both clients at once, so that one kill hits both."""
    nodes = [f"127.0.0.1:{base_port}"]
    with comity.Client(nodes=nodes, call_s=30) as client:
        async with comity.AsyncClient(nodes=nodes, call_s=30) as async_client:
            threaded, awaited, dead = asyncio.Event(), asyncio.Event(), asyncio.Event()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(count(lambda: asyncio.to_thread(client.incr, "threads"), threaded, dead))
                tasks.create_task(count(lambda: async_client.incr("asyncio"), awaited, dead))
                await threaded.wait()
                await awaited.wait()
                leader = await asyncio.to_thread(kill_leader, base_port)
                dead.set()
            totals = client.pipeline().get("threads").get("asyncio").execute()
            totals += await async_client.pipeline(transaction=False).get("threads").get("asyncio").execute()
    assert totals == [b"%d" % TOTAL] * 4, totals
    print(
        f"both clients counted to {TOTAL} while node {leader}, the leader, was killed "
        f"(Python {platform.python_version()}, redis-py {version('redis')}, typer {version('typer')})"
    )


if __name__ == "__main__":
    assert Path(comity.__file__).is_relative_to(sys.prefix), f"{comity.__file__} is not the installed package"
    asyncio.run(main(int(sys.argv[1])))
