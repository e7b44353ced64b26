"""The two kinds of ends of a connection: an asyncio transport in a process, and a node's Redis port."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from socket import socket
from typing import Any

from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.net.endpoints import (
    IDLE_S,
    INTERVAL_S,
    KEEP_ALIVE,
    KERNEL_BYTES,
    PROBES,
    Endpoint,
)
from comity.blocks.programs.net.pipes import Pipe
from comity.blocks.programs.process.lives import LIFE
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.environment import CLIENT_DELAY_NS
from comity.simulator.workloads.connection import RespConnection

Address = tuple[str, int]
HIGH_WATER_BYTES = 64 << 10
NODE_KEEP_ALIVE = {IDLE_S: 300, INTERVAL_S: 100, PROBES: 3, KEEP_ALIVE: 1}
"""What a server sets with the default of `tcp-keepalive`."""


class Transport(asyncio.Transport):
    """A process's end. It calls its protocol in `context`, and so not while that process is paused."""

    def __init__(
        self, context: Context, incoming: Pipe, outgoing: Pipe, own: Address, peer: Address, sock: socket
    ) -> None:
        super().__init__({"sockname": own, "peername": peer, "socket": sock})
        self._context, self._life = context, context[LIFE]
        self.endpoint = Endpoint.of(incoming, outgoing)
        self.on_lost: Callable[[Transport], None] | None = None
        """Tells its server that it is gone."""
        self._protocol: Any = None
        self._unsent = bytearray()
        self._is_closing = self._is_lost = self._is_poll_due = False
        self._is_reading_paused = self._has_read_eof = self._is_writing_paused = self._has_written_eof = False
        self._low_bytes, self._high_bytes = HIGH_WATER_BYTES // 4, HIGH_WATER_BYTES
        self.endpoint.on_change = self._poll_soon
        self._life.resources[self] = self._end_with_process

    def start(self, new_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
        """Create the protocol, and tell it of the connection."""
        if self._is_closing:
            return
        try:
            self._protocol = new_protocol()
        except BaseException:
            self.abort()
            raise
        self._notify("connection_made", self)
        self._poll_soon()

    def _notify(self, method: str, *args: object) -> None:
        """Call a method of the protocol whose failure leaves the connection open."""
        try:
            getattr(self._protocol, method)(*args)
        except Exception as error:  # noqa: BLE001
            self._report(f"protocol.{method}() failed", error)

    def _report(self, message: str, error: BaseException) -> None:
        details = {"message": message, "exception": error, "transport": self, "protocol": self._protocol}
        self._life.loop.call_exception_handler(details)

    def _soon(self, callback: Callable[..., object], *args: object) -> None:
        if not self._life.is_over:
            self._life.loop.call_soon(callback, *args, context=self._context)

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    # -- what a selector does

    def _can_read(self) -> bool:
        return self.endpoint.is_readable and self.is_reading() and not self._has_read_eof

    def _can_write(self) -> bool:
        return bool(self._unsent) and self.endpoint.is_writable

    def _poll_soon(self) -> None:
        if not self._is_poll_due and self._protocol is not None and (self._can_read() or self._can_write()):
            self._is_poll_due = True
            self._soon(self._poll)

    def _poll(self) -> None:
        self._is_poll_due = False
        try:
            if self._can_read():
                self._read()
            if self._can_write():
                self._flush()
        except BaseException as error:
            self._lose(error)
            if not isinstance(error, OSError):
                raise
        self._poll_soon()

    # -- reading

    def _read(self) -> None:
        protocol = self._protocol
        if not isinstance(protocol, asyncio.BufferedProtocol):
            if data := self.endpoint.recv(KERNEL_BYTES):
                protocol.data_received(data)
                return
        elif count := self._read_into(memoryview(protocol.get_buffer(-1)).cast("B")):
            protocol.buffer_updated(count)
            return
        self._has_read_eof = True
        if not protocol.eof_received():
            self.close()

    def _read_into(self, buffer: memoryview) -> int:
        with buffer:
            if not buffer:
                raise RuntimeError("get_buffer() returned an empty buffer")
            data = self.endpoint.recv(len(buffer))
            buffer[: len(data)] = data
        return len(data)

    def is_reading(self) -> bool:
        return not (self._is_reading_paused or self._is_closing)

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        if self._is_reading_paused:
            self._is_reading_paused = self._has_read_eof = False  # asyncio then reports the end again.
            self._poll_soon()

    # -- writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not isinstance(data, bytes | bytearray | memoryview):
            raise TypeError(f"data must be bytes, not {type(data).__name__}")
        if self._has_written_eof:
            raise RuntimeError("Cannot call write() after write_eof()")
        if self._is_lost or not data:
            return
        rest = bytes(data)
        if LIFE.get(None) is self._life:
            self.endpoint.delay(self._life.loop.give_way(Call.SEND))
        if not self._unsent and self.endpoint.is_writable:
            try:
                rest = rest[self.endpoint.send(rest) :]
            except OSError as error:
                self._lose(error)
                return
        self._unsent += rest
        self._pause_if_full()

    def _pause_if_full(self) -> None:
        if not self._is_writing_paused and len(self._unsent) > self._high_bytes:
            self._is_writing_paused = True
            self._notify("pause_writing")

    def _flush(self) -> None:
        del self._unsent[: self.endpoint.send(self._unsent[:KERNEL_BYTES])]
        if self._is_writing_paused and len(self._unsent) <= self._low_bytes:
            self._is_writing_paused = False
            self._notify("resume_writing")
        if self._unsent:
            return
        if self._is_closing:
            self._lose(None)
        elif self._has_written_eof:
            self.endpoint.shutdown()

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low_bytes, self._high_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if high is None:
            high = HIGH_WATER_BYTES if low is None else 4 * low
        low = high // 4 if low is None else low
        if not high >= low >= 0:
            raise ValueError(f"high ({high}) must be at least low ({low}), which must not be negative")
        self._low_bytes, self._high_bytes = low, high
        self._pause_if_full()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not (self._has_written_eof or self._is_closing):
            self._has_written_eof = True
            if not self._unsent:
                self.endpoint.shutdown()

    # -- closing

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        if not self._unsent:
            self._lose(None)

    def abort(self) -> None:
        self._lose(None)

    def _lose(self, error: BaseException | None) -> None:
        if not self._is_lost:
            self._is_lost = self._is_closing = True
            self._unsent.clear()
            self._soon(self._report_loss, error)

    def _report_loss(self, error: BaseException | None) -> None:
        try:
            if self._protocol is not None:
                self._protocol.connection_lost(error)
        finally:
            self._protocol = None
            self._life.resources.pop(self, None)
            self.endpoint.close()
            if self.on_lost is not None:
                self.on_lost(self)

    def _end_with_process(self) -> None:
        self.abort()
        self.endpoint.close()
        if self._life.is_over:
            self._life.loop.remains.append(self._protocol)
            self._protocol = None


class NodeEnd(RespConnection):
    """A node's end. It never waits for a slow reader, so its replies go straight to the pipe."""

    def __init__(self, cluster: Cluster, node: int, incoming: Pipe, outgoing: Pipe, peer: Address) -> None:
        super().__init__(cluster, node)
        self._outgoing, self._endpoint = outgoing, Endpoint(incoming, outgoing)
        self._endpoint.on_change = self._read
        for option, value in NODE_KEEP_ALIVE.items():
            self._endpoint.set_option(*option, value)
        self._process, self._has_ended = cluster.processes[node], False
        self.open(f"{peer[0]}:{peer[1]}")

    def _read(self) -> None:
        while self._endpoint.is_readable and not self._has_ended:
            try:
                data = self._endpoint.recv(KERNEL_BYTES)
            except OSError:
                self._end(self.close)
                return
            if data:
                self.write(data)
            else:
                self._end(self._process.deliver, self.generation, self._on_half_close)

    def _end(self, action: Callable[..., None], *args: object) -> None:
        self._has_ended = True
        self.cluster.world.after(CLIENT_DELAY_NS, action, *args)  # After the bytes before it.

    def _on_half_close(self) -> None:
        """As a server does, answer the commands that have arrived, and then close."""
        host = self._process.host
        assert host is not None
        host.client_input.on_half_close(self.connection, has_backlog=False)
        state = host.clients.connections.get(self.connection)
        if state is not None and state.input.half_closed:
            host.client_input.on_last_request(self.connection)
        else:
            self.close()  # A blocked client is not served any further.

    def received(self, connection: int, data: bytes) -> None:
        if data and self.connection and not self._endpoint.has_forgotten:
            self._outgoing.send(bytes(data))

    def disconnected(self) -> None:
        self.connection = 0
        self._endpoint.close()
