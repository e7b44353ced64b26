"""A check of the server's certificate that all connections of a client make before they log in."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from comity.client.adapter import socket_of


class ServerCheck:
    """A `redis_connect_func` that the client also uses for its connections that discover the nodes.

    `verify` receives the certificate in DER form, the host and the port. It may block, and raises
    `redis.ConnectionError` to reject the server.
    """

    def __init__(self, verify: Callable[[bytes, str, int], None]) -> None:
        self._verify = verify

    def __call__(self, connection: Any) -> None:
        self._verify(socket_of(connection).getpeercert(binary_form=True), connection.host, connection.port)
        connection.on_connect()

    async def for_asyncio(self, connection: Any) -> None:
        """The `redis_connect_func` for an `AsyncClient`."""
        certificate = connection.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        await asyncio.to_thread(self._verify, certificate, connection.host, connection.port)
        await connection.on_connect()


def server_check_in(keywords: Mapping[str, Any]) -> ServerCheck | None:
    """Return the check in the keywords of either client's connections, in its form for threads."""
    function = keywords.get("redis_connect_func")
    check = getattr(function, "__self__", function)
    return check if isinstance(check, ServerCheck) else None
