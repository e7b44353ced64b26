"""The Redis port: a thin asyncio protocol for each client, with backpressure on slow readers.

A large backlog alone does not disconnect a client, because one reply may be larger than any buffer: the
client must also have stopped reading. The exception is that clients are dropped when the total backlog of all
of them exceeds its limit.
"""

from __future__ import annotations

import asyncio
import socket
from bisect import bisect_left
from collections.abc import Callable, Iterable
from functools import partial
from itertools import accumulate
from typing import cast

from comity.formats.requests import SINGLE_BYTES
from comity.node.clients.connection import MASTER
from comity.parsing.addresses import join_address
from comity.server.host_loop import HostLoop
from comity.server.lingering_close import close_after_input
from comity.server.listener import Listener, bind
from comity.server.tls import Tls
from comity.system.calls import tune_connection

HIGH_WATER_BYTES = 1 << 20
LOW_WATER_BYTES = 256 << 10
KEEPALIVE_IDLE_S = 300
"""The TCP keepalive time, as in Redis. It detects a dead client in minutes instead of two hours."""
MAX_OVER_LIMIT_CLIENTS = 16
"""Connections accepted beyond the client limit, so that they can be sent an error."""
CHECK_INTERVAL_S = 0.5
CHECK_INTERVAL_BYTES = 16 << 20
"""Slow readers are checked after this time, or after this many further bytes were written to them."""
STALLED_AFTER_S = 1.0
"""A client that has read nothing for this long is the first to be dropped when buffers are full."""
SLICE_BYTES = 144 << 10
"""The approximate amount of collected input that is passed to the node at once."""
MAX_UNSLICED_CHUNKS = SLICE_BYTES // SINGLE_BYTES
"""The input of this many clients always fits into one slice."""


class Client(asyncio.Protocol):
    """The asyncio protocol of one client connection."""

    def __init__(self, port: ClientPort, number: int, clustered: bool, role: str = MASTER) -> None:
        self.port = port
        self._driver = port.driver
        self.number = number
        self.on_cluster_port = clustered
        """Whether the client connected to the Redis Cluster port."""
        self.role = role
        """The role that the node reports on the client's port."""
        self.transport: asyncio.Transport | None = None
        self.written_bytes = 0
        """The reply bytes passed to the transport while the client was a slow reader."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(HIGH_WATER_BYTES, LOW_WATER_BYTES)
        self.port.on_connect(self)

    def data_received(self, data: bytes) -> None:
        """Pass input to the node. Small input waits for the end of the event loop's iteration, to be passed
        on with that of other clients.
        """
        chunks = self.port.chunks
        if self.number in chunks or len(data) > SINGLE_BYTES:
            self.port.receive_now(self.number, data)
            return
        if not chunks:
            driver = self._driver
            driver.deliver_collected = self.port.end_collecting
            driver.loop.call_soon(driver.deliver_collected)
        chunks[self.number] = data

    def eof_received(self) -> None:
        self.port.on_end_of_input(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.port.on_disconnect(self)

    def pause_writing(self) -> None:
        self.port.on_buffer_full(self)

    def resume_writing(self) -> None:
        self.port.on_buffer_drained(self)

    @property
    def buffered_bytes(self) -> int:
        """The reply bytes in the transport's write buffer."""
        return self.transport.get_write_buffer_size() if self.transport is not None else 0


class SlowReader:
    """Tracks the progress of a client whose write buffer is above the high-water mark."""

    __slots__ = ("client", "read_bytes", "since_s")

    def __init__(self, client: Client, now_s: float) -> None:
        self.client = client
        self.read_bytes = client.written_bytes - client.buffered_bytes
        """A count that grows as the client reads. It may start below 0: only its changes matter."""
        self.since_s = now_s
        """When the client was last seen to make progress."""

    def stalled_s(self, now_s: float) -> float:
        """Return the seconds since the client last read anything."""
        taken = self.client.written_bytes - self.client.buffered_bytes
        if taken > self.read_bytes:
            self.read_bytes, self.since_s = taken, now_s
        return now_s - self.since_s


class Loopback:
    """An in-process client without a socket, which acts as its own transport."""

    def __init__(self, port: ClientPort, number: int, receive: Callable[[bytes], None]) -> None:
        self.port = port
        self.number = number
        self.written_bytes = 0
        self.transport = self
        self.write = receive
        self._buffered_requests: list[bytes] | None = None

    def send(self, data: bytes) -> None:
        """Pass requests to the node, or buffer them while reading is paused."""
        if self._buffered_requests is not None:
            self._buffered_requests.append(data)
            return
        driver = self.port.driver
        if driver.deliver(driver.host.client_input.on_data, self.number, data):
            self.pause_reading()

    def pause_reading(self) -> None:
        """Buffer further requests."""
        if self._buffered_requests is None:
            self._buffered_requests = []

    def resume_reading(self) -> None:
        """Pass on the buffered requests."""
        held, self._buffered_requests = self._buffered_requests, None
        if held:
            self.send(b"".join(held))

    def close(self) -> None:
        self.port.on_disconnect(self)

    def abort(self) -> None:
        self.port.on_disconnect(self)


class _Writers(dict[int, Callable[[bytes], None]]):
    """The `write` methods of sockets by connection ID. Any other connection's replies go to `fallback`."""

    def __init__(self, fallback: Callable[[int, bytes], None]) -> None:
        self.fallback = fallback

    def __missing__(self, number: int) -> Callable[[bytes], None]:
        return partial(self.fallback, number)


class ClientPort:
    """Accepts and manages all client connections of a node."""

    def __init__(self, driver: HostLoop) -> None:
        self.driver = driver
        self.bounds = driver.host.config.bounds
        self.clients: dict[int, Client | Loopback] = {}
        self.slow_readers: dict[int, SlowReader] = {}
        """The clients whose write buffers are full, by connection ID."""
        self._writers = _Writers(self.write)
        """The `write` method of each socket whose buffer has room, by connection ID."""
        self.chunks: dict[int, bytes] = {}
        """The input that has been collected but not yet passed to the node, by connection ID."""
        self._next_connection_id = 1
        self._unchecked_bytes = 0
        """The bytes written to slow readers since the last check."""
        self._check_timer: asyncio.TimerHandle | None = None
        self._listeners: list[Listener] = []
        self.tls: Tls | None = None

    def listen(self, address: str, tls: Tls | None = None) -> int:
        """Listen for clients on host:port, and return the bound port. Raises `AddressError`."""
        if tls is not None:
            tls.on_reload.append(self._close_revoked)
        self.tls = tls
        return self._listen(bind(address, "Redis", "--redis"), clustered=False)

    @property
    def sockets(self) -> list[socket.socket]:
        """The listening sockets of the Redis port. Call `listen` first."""
        return self._listeners[0].sockets

    def listen_on_cluster_port(self, address: str) -> int:
        """Listen for Redis Cluster clients, and return the bound port. Call this after `listen`."""
        return self._listen(bind(address, "cluster", "--cluster-port"), clustered=True)

    def listen_on_unix_socket(self, listener: socket.socket) -> None:
        """Accept clients on a Unix socket that is already listening."""
        self._listeners.append(
            Listener([listener], self._new_client, self._free_slots, self.driver.log_event)
        )

    def listen_in_role(self, address: str, role: str) -> int:
        """Listen on the replica or the sentinel port, and return the bound port. Call this after `listen`."""
        return self._listen(bind(address, role, f"--{role}-port"), clustered=False, role=role)

    def _listen(self, sockets: list[socket.socket], *, clustered: bool, role: str = MASTER) -> int:
        tls = self.tls
        listener = Listener(
            sockets,
            partial(self._new_client, clustered, role),
            self._free_slots,
            self.driver.log_event,
            (lambda: tls.client_port_context) if tls is not None else None,
            tls is not None and tls.optional,
        )
        self._listeners.append(listener)
        return listener.port

    def _close_revoked(self) -> None:
        """Disconnect the clients whose certificates have been revoked."""
        assert self.tls is not None
        for client in list(self.clients.values()):
            if isinstance(client, Client) and client.transport and self.tls.is_revoked(client.transport):
                client.transport.abort()

    def _free_slots(self) -> int:
        return self.bounds.connections + MAX_OVER_LIMIT_CLIENTS - len(self.clients)

    def _new_client(self, clustered: bool = False, role: str = MASTER) -> Client:
        number = self._next_connection_id
        self._next_connection_id += 1
        return Client(self, number, clustered, role)

    def loopback(self, receive: Callable[[bytes], None], user: bytes = b"", address: str = "") -> Loopback:
        """Create an in-process client, already authenticated as `user` if that is given.

        `receive` is called on the event loop with its replies. `address` is that of the remote client for
        which it acts, if any.
        """
        number = self._next_connection_id
        self._next_connection_id += 1
        client = self.clients[number] = Loopback(self, number, receive)
        self.driver.deliver(self.driver.host.client_input.on_connect, number, address, user)
        return client

    def on_connect(self, client: Client) -> None:
        """Configure a new client's socket, and register the client with the node."""
        assert client.transport is not None
        self.clients[client.number] = client
        self._writers[client.number] = client.transport.write
        connection = client.transport.get_extra_info("socket")
        if connection is not None and connection.family != socket.AF_UNIX:
            tune_connection(connection, KEEPALIVE_IDLE_S)
        address = client.transport.get_extra_info("peername")
        name = join_address(address[0], address[1]) if address else ""
        user = self.tls.certificate_user(client.transport) if self.tls is not None else b""
        self.driver.deliver(
            self.driver.host.client_input.on_connect,
            client.number,
            name,
            user,
            client.on_cluster_port,
            client.role,
        )

    def on_disconnect(self, client: Client | Loopback) -> None:
        """Unregister a closed client."""
        self._deliver_collected(client.number)
        self.slow_readers.pop(client.number, None)
        self._writers.pop(client.number, None)
        if self.clients.pop(client.number, None) is not None:
            self.driver.enter(self.driver.host.client_input.on_disconnect, client.number)

    # -- input

    def receive_now(self, number: int, data: bytes) -> None:
        """Pass a client's input to the node without delay, behind any that was collected from it.

        Large or repeated input cannot wait for the end of the iteration, because the loop could read
        megabytes before the node asks for a pause.
        """
        if number in self.chunks:
            data = self.chunks.pop(number) + data
        if self.driver.deliver(self.driver.host.client_input.on_data, number, data):
            self._pause(number)

    def on_end_of_input(self, client: Client) -> None:
        """Send the replies that are ready, before the transport of a half-closed connection closes."""
        self._deliver_collected(client.number)
        if self.driver.host.clients.has_work:
            self.driver.flush()

    def _deliver_collected(self, number: int) -> None:
        """Pass on the input that was collected from a client that will send no more."""
        if number in self.chunks:
            self.driver.deliver(self.driver.host.client_input.on_data, number, self.chunks.pop(number))

    def end_collecting(self) -> None:
        """Pass on the collected input, or a slice of it, and run the node."""
        self.driver.deliver_collected = None
        if self.chunks and self.driver.step(self._deliver_slice):
            self.driver.flush()

    def _deliver_slice(self) -> None:
        chunks, host = self.chunks, self.driver.host
        self.chunks = {}
        if len(chunks) > MAX_UNSLICED_CHUNKS:
            self._postpone_excess(chunks)
        for number in host.client_input.on_chunks(chunks):
            self._pause(number)
        host.fast_path.after_client_input()

    def _postpone_excess(self, chunks: dict[int, bytes]) -> None:
        """Leave the input beyond `SLICE_BYTES` to the next iteration of the event loop, unless that is at
        most half a slice. The replicas then store the first commands while this node parses the others.
        """
        if sum(map(len, chunks.values())) > SLICE_BYTES + SLICE_BYTES // 2:
            count = bisect_left(list(accumulate(map(len, chunks.values()))), SLICE_BYTES) + 1
            self.chunks = {number: chunks.pop(number) for number in list(chunks)[count:]}
            self.driver.loop.call_soon(self.end_collecting)

    def _pause(self, number: int) -> None:
        client = self.clients.get(number)
        if isinstance(client, Client) and client.transport and not client.transport.is_closing():
            client.transport.pause_reading()

    # -- replies

    def write_all(self, replies: Iterable[tuple[int, bytes]]) -> None:
        """Write the replies of a turn, each with its connection ID."""
        writers = self._writers
        for number, data in replies:
            writers[number](data)

    def write(self, number: int, data: bytes) -> None:
        """Write replies to a slow reader or an in-process client and count their bytes, unless it has
        disconnected.
        """
        client = self.clients.get(number)
        if client is None or client.transport is None:
            return
        client.written_bytes += len(data)
        client.transport.write(data)
        if number in self.slow_readers:
            self._count_backlog(len(data))

    def on_buffer_full(self, client: Client) -> None:
        """Stop reading and executing the commands of a client whose write buffer is full, and start tracking
        it as a slow reader.
        """
        self._writers.pop(client.number, None)
        self.slow_readers[client.number] = SlowReader(client, self.driver.loop.time())
        if self._check_timer is None:
            self._check_timer = self.driver.loop.call_later(CHECK_INTERVAL_S, self._on_check_timer)
        assert client.transport is not None
        client.transport.pause_reading()
        self.driver.deliver(self.driver.host.client_input.on_writable, client.number, False)
        self._count_backlog(client.buffered_bytes)

    def _count_backlog(self, added_bytes: int) -> None:
        """Check the slow readers if their buffers have grown much since the last check."""
        self._unchecked_bytes += added_bytes
        if self._unchecked_bytes > CHECK_INTERVAL_BYTES:
            self._check_slow_readers()

    def on_buffer_drained(self, client: Client) -> None:
        """Lift the backpressure on a client whose write buffer has drained."""
        if self.slow_readers.pop(client.number, None) is not None and client.transport is not None:
            self._writers[client.number] = client.transport.write
        self.driver.deliver(self.driver.host.client_input.on_writable, client.number, True)

    def _on_check_timer(self) -> None:
        self._check_timer = None
        self._check_slow_readers()
        if self.slow_readers:
            self._check_timer = self.driver.loop.call_later(CHECK_INTERVAL_S, self._on_check_timer)

    def _check_slow_readers(self) -> None:
        """Disconnect clients that have a large backlog and have stopped reading, and enforce the limit on the
        slow readers' buffers together.

        Above that limit, stalled clients are dropped first, and then those with the largest buffers.
        """
        self._unchecked_bytes = 0
        now_s = self.driver.loop.time()
        timeout_s = self.bounds.output_patience_ns / 1e9
        waiting: dict[int, tuple[bool, int]] = {}
        for number, reader in list(self.slow_readers.items()):
            size = reader.client.buffered_bytes
            stalled_s = reader.stalled_s(now_s)
            if size > self.bounds.connection_output_bytes and stalled_s >= timeout_s:
                self._drop(reader.client, f"the client has read nothing for {stalled_s:.0f} s")
            else:
                waiting[number] = (stalled_s > STALLED_AFTER_S, size)
        total = sum(size for _, size in waiting.values())
        while total > self.bounds.output_bytes + self.driver.host.context.request_limits.extra_bytes:
            largest = max(waiting, key=waiting.__getitem__)
            self._drop(
                self.slow_readers[largest].client,
                f"output buffers hold {total} bytes, and this client has the largest",
            )
            total -= waiting.pop(largest)[1]

    def _drop(self, client: Client, reason: str) -> None:
        self.driver.log_event(
            "client closed: it does not take its answers",
            connection=client.number,
            reason=reason,
            waiting_bytes=client.buffered_bytes,
        )
        del self.slow_readers[client.number]
        assert client.transport is not None
        client.transport.abort()

    # -- called for the node's output

    def resume(self, number: int) -> None:
        """Resume reading from a client."""
        client = self.clients.get(number)
        if client is not None and client.transport is not None:
            client.transport.resume_reading()

    def close(self, number: int) -> None:
        """Close a client's connection after its replies are flushed."""
        client = self.clients.get(number)
        if client is None or client.transport is None:
            return
        connection = self.driver.host.clients.connections.get(number)
        rejected = connection is not None and connection.final_error and connection.permissions is not None
        if rejected and isinstance(client, Client):
            close_after_input(client.transport)  # The client may be in the middle of a request.
        else:
            client.transport.close()

    async def shut_down(self) -> None:
        """Close the port and every client."""
        for listener in self._listeners:
            listener.close()
        if self._check_timer is not None:
            self._check_timer.cancel()
        for client in list(self.clients.values()):
            if client.transport is not None:
                client.transport.close()
        for _ in range(20):
            if not self.clients:
                return
            await asyncio.sleep(0.01)
        for client in list(self.clients.values()):
            if client.transport is not None:
                client.transport.abort()
