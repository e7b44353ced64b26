"""An event loop with a virtual clock and an in-memory network, on which real server nodes run unchanged.

Only what makes a run unrepeatable is replaced: clocks, entropy, sockets, worker threads and fsync.
"""

import asyncio
import contextlib
import contextvars
import random
import selectors
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

LATENCY_S = 0.0001  # One way, for every connection.
START_NS = 1_000 * 10**9
WALL_OFFSET_NS = 1_700_000_000 * 10**9


class VirtualSelector(selectors.SelectSelector):
    """Advances the clock instead of sleeping."""

    now_ns = START_NS

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("deadlock: no callback or timer is pending")
        # Every iteration takes a microsecond, so that a callback that polls the clock sees it advance.
        self.now_ns += max(round(timeout * 1e9), 1_000)
        return []


class MemoryTransport(asyncio.Transport):
    """One end of a connection. Writes that are made within `LATENCY_S` arrive as one read."""

    remote: MemoryTransport

    def __init__(self, loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.context = contextvars.copy_context()
        self._loop = loop
        self._protocol = protocol
        self._unsent: list[bytes] = []
        self._closed = False

    def write(self, data: Any) -> None:
        if not self._unsent:
            self._loop.call_later(LATENCY_S, self._deliver)
        self._unsent.append(bytes(data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        self.write(b"".join(list_of_data))

    def _deliver(self) -> None:
        data, self._unsent = b"".join(self._unsent), []
        if not self.remote._closed:
            self.remote._protocol.data_received(data)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.call_soon(self._protocol.connection_lost, None)
            self._loop.call_later(LATENCY_S, self.remote.close)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._closed

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: the write buffer never fills."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """Connects protocols in memory, by port number."""

    def __init__(self) -> None:
        self.clock = VirtualSelector()
        self.listeners: dict[int, tuple[Callable[[], asyncio.Protocol], contextvars.Context]] = {}
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now_ns / 1e9

    async def create_connection(
        self, protocol_factory: Callable[[], Any], host: str, port: int, **options: Any
    ) -> tuple[MemoryTransport, Any]:
        if port not in self.listeners:
            raise ConnectionRefusedError
        accept, context = self.listeners[port]
        client, server = protocol_factory(), context.run(accept)
        near, far = MemoryTransport(self, client), context.run(MemoryTransport, self, server)
        near.remote, far.remote = far, near
        context.run(server.connection_made, far)
        client.connection_made(near)
        return near, client


class MemoryListener:
    """Replaces the server's `Listener`."""

    def __init__(self, port: int, accept: Callable[[], asyncio.Protocol], *unused: Any) -> None:
        self.port = port
        asyncio.get_running_loop().listeners[port] = accept, contextvars.copy_context()

    def close(self) -> None:
        del asyncio.get_running_loop().listeners[self.port]


def submit_on_loop(worker: Any, work: Callable[[], object], done: Callable[[None], None]) -> None:
    """Run a worker thread's task on the loop, so that its order is fixed and its bytecodes are counted."""

    def run() -> None:
        work()
        worker.pending_tasks -= 1
        done(None)

    worker.pending_tasks += 1
    asyncio.get_running_loop().call_soon(run)


@contextlib.contextmanager
def virtual_environment(seed: int) -> Iterator[VirtualLoop]:
    """Patch this process for a repeatable run, and yield the loop to run it on."""
    loop = VirtualLoop()
    clock = loop.clock
    random.seed(seed)
    patches: dict[str, Any] = {
        "time.monotonic": loop.time,
        "time.monotonic_ns": lambda: clock.now_ns,
        "comity.system.elapsed.elapsed_ns": lambda: clock.now_ns,
        "comity.server.host_loop.elapsed_ns": lambda: clock.now_ns,
        "comity.server.driver.elapsed_ns": lambda: clock.now_ns,
        "time.perf_counter_ns": lambda: clock.now_ns,
        "time.process_time_ns": lambda: 0,
        "time.time_ns": lambda: clock.now_ns + WALL_OFFSET_NS,
        "comity.server.host_loop.time_ns": lambda: clock.now_ns + WALL_OFFSET_NS,
        "os.urandom": _entropy(seed),
        "os.fdatasync": lambda _: None,
        "comity.server.threads.Worker.submit": submit_on_loop,
    }
    for module in ("comity.server.clients", "comity.server.peers.server"):
        patches[f"{module}.bind"] = lambda address, *_: int(address.rpartition(":")[2])
        patches[f"{module}.Listener"] = MemoryListener
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        stack.callback(loop.close)
        yield loop


def _entropy(seed: int) -> Callable[[int], bytes]:
    return random.Random(seed).randbytes
