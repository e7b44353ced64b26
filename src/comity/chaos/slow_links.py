"""Relays that give the links between local nodes a delay and a bandwidth. They need no privileges.

A relay cannot tell who sends over TLS, so all connections to one port share its bandwidth, as they would
share that machine's network interface. A connection's bytes stay in order, and none are lost.
"""

import asyncio
import math
import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial

from comity.chaos.ports import free_ports

HOST = "127.0.0.1"
QUEUE_S = 0.004
"""A connection may queue this much transmission time, so that a late timer leaves the wire busy."""
MIN_CHUNK_BYTES = 1500
MAX_CHUNK_BYTES = 1 << 17


class Wire:
    """One direction of a link, which transmits one chunk at a time."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at_s = 0.0
        self.chunk_bytes = int(min(max(bytes_per_s * QUEUE_S, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES))

    def transmit(self, size: int, now_s: float) -> float:
        """Queue `size` bytes, and return the seconds until the last of them has left."""
        self._free_at_s = max(self._free_at_s, now_s) + size / self._bytes_per_s
        return self._free_at_s - now_s


class SlowLinks:
    """Relays to loopback ports, which run on a thread until `close`. A bandwidth of 0 is unlimited."""

    def __init__(self, round_trip_s: float, megabits_per_s: float) -> None:
        self._delay_s = round_trip_s / 2
        self._bytes_per_s = megabits_per_s * 1e6 / 8 or math.inf
        self._loop = asyncio.new_event_loop()
        self._closed = asyncio.Event()
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._run, name="slow links", daemon=True)
        self._thread.start()

    def relay_to(self, port: int) -> int:
        """Return a new port that leads to `port` over a slow link."""
        (entrance,) = free_ports(1)
        accept = partial(self._accept, port, Wire(self._bytes_per_s), Wire(self._bytes_per_s))
        listening = asyncio.run_coroutine_threadsafe(asyncio.start_server(accept, HOST, entrance), self._loop)
        self._servers.append(listening.result())
        return entrance

    def close(self) -> None:
        """Close all ports and connections."""
        self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closed.wait())
            for server in self._servers:
                server.close()

    def _accept(
        self, port: int, there: Wire, back: Wire, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        async def relay() -> None:
            try:
                far_reader, far_writer = await asyncio.open_connection(HOST, port)
            except OSError:
                writer.close()
            else:
                await asyncio.gather(
                    self._carry(reader, there, far_writer), self._carry(far_reader, back, writer)
                )

        task = self._loop.create_task(relay())
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _carry(self, reader: asyncio.StreamReader, wire: Wire, writer: asyncio.StreamWriter) -> None:
        in_flight: deque[bytes] = deque()

        def deliver_oldest() -> None:
            data = in_flight.popleft()
            if not writer.is_closing():
                writer.write(data)

        try:
            with suppress(OSError):
                while data := await reader.read(wire.chunk_bytes):
                    queued_s = wire.transmit(len(data), time.monotonic())
                    in_flight.append(data)
                    self._loop.call_later(queued_s + self._delay_s, deliver_oldest)
                    if queued_s > QUEUE_S:
                        await asyncio.sleep(queued_s - QUEUE_S)
                    await writer.drain()
            await asyncio.sleep(QUEUE_S + self._delay_s)  # The end of the stream follows its last bytes.
        finally:
            writer.close()
