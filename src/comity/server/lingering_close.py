"""Closes a connection without resetting it, and without cutting off a slow reader.

A socket that is closed while its peer still sends is reset, and the peer then loses the replies that it has
not received. So the node ends only its own direction, and discards the input until the client closes too.
"""

import asyncio
from collections.abc import Callable

from comity.system.calls import unacknowledged_bytes

LINGER_S = 5.0
"""A client that has not closed its connection is cut off once it has read nothing for this long."""
CHECKS = 5
"""How often a `StallTimer` looks for progress within its timeout."""


def unread_bytes(transport: asyncio.Transport) -> int:
    """Return the size of the output in the transport and in the kernel. The transport alone would hide a slow
    reader, because the kernel takes more only after it has sent up to a megabyte or two.
    """
    connection = transport.get_extra_info("socket")
    in_kernel = 0 if connection is None else unacknowledged_bytes(connection)
    return transport.get_write_buffer_size() + in_kernel


class StallTimer:
    """Calls `action` once the other end has read nothing for `timeout_s`.

    Start it after the last write, because a later write would hide the reader's progress.
    """

    def __init__(self, transport: asyncio.Transport, timeout_s: float, action: Callable[[], None]) -> None:
        self._transport = transport
        self._interval_s = timeout_s / CHECKS
        self._action = action
        self._wait(0, CHECKS + 1)  # The first check only measures. Most connections have closed by then.

    def _wait(self, unread: int, checks_left: int) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._interval_s, self._check, unread, checks_left - 1)

    def _check(self, unread_before: int, checks_left: int) -> None:
        unread = unread_bytes(self._transport)
        if unread < unread_before:
            self._wait(unread, CHECKS)
        elif checks_left:
            self._wait(unread, checks_left)
        else:
            self._action()

    def cancel(self) -> None:
        """Never call the action."""
        self._timer.cancel()


def close_after_input(transport: asyncio.Transport) -> None:
    """Close a connection once the client has stopped sending. Its protocol must discard further input."""
    if transport.is_closing():
        return
    if not transport.can_write_eof():  # A TLS transport lingers by itself.
        transport.close()
        return
    try:
        transport.write_eof()
    except OSError:
        transport.close()
        return
    transport.resume_reading()
    StallTimer(transport, LINGER_S, transport.close)
