"""Closes a client connection without resetting it.

A socket that is closed while its peer still sends is reset, and the peer then loses the error that explains
why. So the node ends only its own direction, and discards the input until the client closes too.
"""

from __future__ import annotations

import asyncio

LINGER_S = 5.0
"""The time after which the connection is closed although the client has not closed it."""


def close_after_input(transport: asyncio.Transport) -> None:
    """Close a connection once the client has stopped sending. Its protocol must discard further input."""
    if transport.is_closing():
        return
    if transport.can_write_eof():  # TLS cannot close one direction.
        try:
            transport.write_eof()
        except OSError:
            transport.close()
            return
    transport.resume_reading()
    asyncio.get_running_loop().call_later(LINGER_S, transport.close)
