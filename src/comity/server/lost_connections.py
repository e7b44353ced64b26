"""Lets the commands of a client run although its connection has been reset.

A loader that sends a pipeline and exits without reading causes a reset. Since the node reads ahead, most of
that pipeline may not have run by then. The client is treated like one that has ended its input.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable

from comity.server.tls_transport import Buffer, TlsTransport

READ_BYTES = 256 << 10


def remaining_input(transport: asyncio.Transport) -> bytes:
    """Return the input that the kernel still holds for a connection. Call this from `connection_lost`."""
    connection, pieces = transport.get_extra_info("socket"), []
    with contextlib.suppress(OSError):
        while connection is not None and (piece := os.read(connection.fileno(), READ_BYTES)):
            pieces.append(piece)
    data = b"".join(pieces)
    return transport.decrypt_rest(data) if isinstance(transport, TlsTransport) else data


class DiscardingTransport(asyncio.Transport):
    """Takes the place of a `lost` transport, and calls `on_closed` soon after it is closed.

    No reader slows the replies down, so it closes itself once it has discarded `limit_bytes`.
    """

    def __init__(self, lost: asyncio.Transport, limit_bytes: int, on_closed: Callable[[], None]) -> None:
        super().__init__({name: lost.get_extra_info(name) for name in ("peername", "peercert")})
        self._free_bytes = limit_bytes
        self._on_closed: Callable[[], None] | None = on_closed

    def write(self, data: Buffer) -> None:
        self._free_bytes -= len(data)
        if self._free_bytes < 0:
            self.close()

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._on_closed is None

    def close(self) -> None:
        if self._on_closed is not None:
            asyncio.get_running_loop().call_soon(self._on_closed)
            self._on_closed = None

    def abort(self) -> None:
        self.close()
