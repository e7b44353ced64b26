"""A connection for bulk transfers, which returns raw replies and treats error replies as values."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import hiredis
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.client.adapter import handshake_options
from comity.formats import phrases
from comity.formats.resp import as_mapping
from comity.version import TOOL_LIBRARY

Command = Sequence[bytes]
CONNECT_TIMEOUT_S = 10.0
REPLY_TIMEOUT_S = 120.0


def connection_pool(options: Mapping[str, Any]) -> Any:
    """Return a redis-py pool for RESP2 connections that neither decode replies nor resend commands."""
    timeouts = {"socket_connect_timeout": CONNECT_TIMEOUT_S, "socket_timeout": REPLY_TIMEOUT_S}
    fixed = {"protocol": 2, "decode_responses": False, "retry": Retry(NoBackoff(), 0)}
    settings: dict[str, Any] = {
        **timeouts,
        **handshake_options(TOOL_LIBRARY),
        **options,
        **fixed,
        "health_check_interval": 0,
    }
    return redis.ConnectionPool(**settings)


def is_error(reply: object) -> bool:
    """Return whether a reply is an error."""
    return isinstance(reply, redis.ResponseError)


def is_unknown_command(reply: object) -> bool:
    """Return whether a reply says that the server lacks the command, as opposed to forbidding it."""
    return is_error(reply) and any(sign in str(reply).lower() for sign in phrases.NO_SUCH_COMMAND)


def info_fields(reply: Any) -> dict[str, str]:
    """Return the fields in a reply to INFO, or none if it is an error."""
    lines = reply.decode(errors="replace").splitlines() if isinstance(reply, bytes) else []
    return {name: value for name, colon, value in (line.partition(":") for line in lines) if colon}


class BulkConnection:
    """One connection to one database. It connects on first use, and again after a failure."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._connection = connection_pool(options).make_connection()

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting for their replies."""
        # redis-py's own packing inspects every argument, which takes several times as long.
        pack: Any = hiredis.pack_command  # Its annotation allows only one word.
        self._connection.send_packed_command([b"".join(map(pack, map(tuple, commands)))])

    def receive(self, count: int) -> Iterator[Any]:
        """Yield the next `count` replies as they arrive."""
        for _ in range(count):
            try:
                reply = self._connection.read_response()
            except redis.ResponseError as error:
                reply = error
            yield reply

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands and return their replies."""
        self.send(commands)
        return list(self.receive(len(commands)))

    def call(self, *args: bytes) -> Any:
        """Send one command and return its reply."""
        return self.pipeline([args])[0]

    def info(self, section: bytes) -> dict[str, str]:
        """Return the fields of a section of INFO, or none if the server does not permit INFO."""
        return info_fields(self.call(b"INFO", section))

    def hello(self) -> dict[bytes, Any]:
        """Return the fields of HELLO, which every user may run, or none if the server lacks it."""
        reply = self.call(b"HELLO", b"2")
        return as_mapping(reply) if isinstance(reply, list) else {}

    def setting(self, name: bytes) -> bytes | None:
        """Return the value of a setting, or None if the server does not tell it."""
        reply = self.call(b"CONFIG", b"GET", name)
        return as_mapping(reply).get(name) if isinstance(reply, list) else None

    def close(self) -> None:
        """Disconnect, and discard the replies that have not been read."""
        self._connection.disconnect()
