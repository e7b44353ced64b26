"""A minimal client of the Redis protocol, which takes little CPU time from the servers under test."""

import itertools
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import hiredis

Command = tuple[Any, ...]


class Connection:
    """A connection to a port of this machine that never retries, and raises error replies."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None, timeout_s: float = 120) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.reader = hiredis.Reader()

    def send(self, commands: Iterable[Command]) -> None:
        """Send commands without waiting for their replies."""
        self.socket.sendall(b"".join(map(hiredis.pack_command, commands)))

    def receive(self, *, with_errors: bool = False) -> list[Any]:
        """Read once, and return the replies that this completes."""
        if not (data := self.socket.recv(120_000)):
            raise ConnectionError("closed by the server")
        self.reader.feed(data)
        replies = []
        while (reply := self.reader.gets()) is not False:
            if isinstance(reply, hiredis.ReplyError) and not with_errors:
                raise reply
            replies.append(reply)
        return replies

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands, and return their replies."""
        self.send(commands)
        replies: list[Any] = []
        while len(replies) < len(commands):
            replies += self.receive()
        return replies

    def __call__(self, *command: Any) -> Any:
        """Send one command, and return its reply."""
        return self.pipeline([command])[0]

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()


def wait_for[T](condition: Callable[[], T], what: str, seconds: float = 120) -> T:
    """Return the first true result of `condition`, which may fail meanwhile, or raise `TimeoutError`."""
    deadline = time.monotonic() + seconds
    last: object = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
            last = result
        except (OSError, hiredis.ReplyError) as error:
            last = error
        time.sleep(0.1)
    raise TimeoutError(f"{what}: {last}")


def flat[T](rows: Iterable[Iterable[T]]) -> Iterator[T]:
    """Chain tuples, such as pairs of a field and a value, into the arguments of a command."""
    return itertools.chain.from_iterable(rows)
