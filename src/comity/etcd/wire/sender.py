"""The output of an HTTP/2 connection: one write for each turn of the loop, shared fairly by the streams."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

from comity.etcd.wire import frames
from comity.etcd.wire.grpc_headers import NO_TABLE
from comity.etcd.wire.port import Connection

TURN_BYTES = 256 << 10
"""The most data that one connection sends before the loop serves others."""


class Source(Protocol):
    """A stream with something to send."""

    def send_frame(self) -> bool:
        """Send one DATA frame if the windows allow it. Return True if the stream could send another."""


class Sender:
    """Collects frames, and takes data from the streams only while the transport and the window have room."""

    def __init__(self, connection: Connection, on_flushed: Callable[[], None]) -> None:
        self.window = frames.FIRST_WINDOW
        """How much more data the client accepts on the connection."""
        self.allowance = connection.port.limits.control_frames
        """How many more frames that advance no call the client may send."""
        self.must_reset_table = False
        self._connection = connection
        self._on_flushed = on_flushed
        self._frames: list[bytes] = []
        self._ready: OrderedDict[Source, None] = OrderedDict()
        self._turn_bytes = 0
        self._is_scheduled = False

    def write(self, frame: bytes) -> None:
        """Send a frame at the end of this turn."""
        self._frames.append(frame)
        if not self._is_scheduled:
            self.schedule()

    def write_headers(self, stream: int, flags: int, block: bytes) -> None:
        """Send a header block."""
        if self.must_reset_table:
            block, self.must_reset_table = NO_TABLE + block, False
        self.allowance += 1  # A client may answer with a reset.
        self.write(frames.frame(frames.HEADERS, flags | frames.END_HEADERS, stream, block))

    def write_data(self, stream: int, data: bytes) -> None:
        """Send a DATA frame, which must fit the windows."""
        self.window -= len(data)
        self._turn_bytes += len(data)
        self.allowance += 4  # A client may answer with two window updates, a ping and a reset.
        self.write(frames.frame(frames.DATA, 0, stream, data))

    def has_room(self, size: int) -> bool:
        """Return True if this much data may be sent in this turn."""
        return size <= self.window and self._turn_bytes < TURN_BYTES and not self._connection.is_congested

    def is_free(self, size: int) -> bool:
        """Return True if this much data may be sent now, and would pass no stream that waits."""
        return not self._ready and self.has_room(size)

    def add(self, source: Source) -> None:
        """Give a stream turns until it has nothing more that it can send."""
        self._ready[source] = None
        self.schedule()

    def remove(self, source: Source) -> None:
        """Give a stream no more turns."""
        self._ready.pop(source, None)

    def schedule(self) -> None:
        """Flush at the end of this turn."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._connection.port.loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        while self._ready and self.has_room(1):
            source, _ = self._ready.popitem(last=False)
            if source.send_frame():
                self._ready[source] = None
        self._is_scheduled, self._turn_bytes = False, 0
        self.flush()
        if self._ready and self.has_room(1):
            self.schedule()
        self._on_flushed()

    def flush(self) -> None:
        """Hand the frames to the transport."""
        data, self._frames = b"".join(self._frames), []
        connection = self._connection
        if data and not connection.is_closing and not connection.transport.is_closing():
            connection.transport.write(data)
