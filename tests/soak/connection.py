"""A Redis connection that never retries, and that tells a rejected request from an indeterminate one.

redis-py removes the code from some errors, and does not say whether a failed request was sent.
"""

import socket
from collections.abc import Sequence
from typing import Any

import hiredis
from tests.soak.oracle import Command, Expiring, Key
from tests.support.replies import INCOMPLETE, ReplyParser

from comity.chaos.network import Endpoint
from comity.ops.login import Login

TIMEOUT_S = 3.0
"""Shorter than the longest freeze, so that some requests execute after their client has given up."""
REJECTIONS = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "OOM", "NOPERM")
"""The expected error codes that promise that the request had no effect."""
READS = {
    "string": [("GET",)],
    "evictable": [("GET",)],
    "expiring": [("GET",), ("PEXPIRETIME",)],
    "list": [("LRANGE", 0, -1)],
    "hash": [("HGETALL",)],
}


class Rejected(Exception):
    """The request had no effect."""


class Indeterminate(Exception):
    """The request may have had an effect, or may have one later."""


class UnexpectedError(Exception):
    """An error reply that no fault justifies."""


class Connection:
    """A TLS connection to one node. After any exception, close it."""

    def __init__(self, endpoint: Endpoint, login: Login, timeout_s: float = TIMEOUT_S) -> None:
        """Connect and log in. Raises `Rejected`."""
        self.endpoint = endpoint
        self._parser = ReplyParser(encoding="utf-8")
        self._database: int | None = 0
        try:
            plain = socket.create_connection((endpoint.host, endpoint.redis_port), timeout_s)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket = login.context.wrap_socket(plain)
        except OSError as error:
            raise Rejected(f"cannot connect: {error}") from None
        try:
            self._prepare("AUTH", login.user, login.password)
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def execute(self, commands: Sequence[Command], database: int | None = None) -> list[Any]:
        """Execute one command, or several as a transaction, and return their replies.

        A command runs in `database`, or else in that of its first key.
        """
        databases = [command[1].database if database is None else database for command in commands]
        if self._database != databases[0]:
            self._prepare("SELECT", databases[0])
            self._database = databases[0]
        if len(commands) == 1:
            return _checked(self._exchange(commands))
        queued, positions = [], []
        for command, wanted in zip(commands, databases, strict=True):
            if wanted != self._database:
                queued.append(("SELECT", wanted))
                self._database = wanted
            positions.append(len(queued))
            queued.append(command)
        self._prepare("MULTI")
        *receipts, replies = self._exchange([*queued, ("EXEC",)])
        if isinstance(replies, hiredis.ReplyError):
            _checked([*receipts, replies] if str(replies).startswith("EXECABORT") else [replies])
        if any(isinstance(reply, hiredis.ReplyError) for reply in replies):
            raise UnexpectedError(f"a part of the transaction {commands} failed: {replies}")
        return [replies[position] for position in positions]

    def read(self, keys: Sequence[Key]) -> dict[Key, Any]:
        """Read keys atomically, and return the existing ones with their values in the oracle's form."""
        replies = iter(self.execute([(name, key, *rest) for key in keys for name, *rest in READS[key.kind]]))
        found = {}
        for key in keys:
            value = next(replies)
            if key.kind == "expiring":
                expires_ms = next(replies)
                value = value and Expiring(value, expires_ms)
            elif key.kind == "list":
                value = tuple(value) or None
            elif key.kind == "hash":
                value = frozenset(zip(value[::2], value[1::2], strict=True)) or None
            if value is not None:
                found[key] = value
        return found

    def _prepare(self, *command: Any) -> None:
        """Execute a command that precedes the request. If it fails, the request is never sent."""
        try:
            _checked(self._exchange([command]))
        except Indeterminate as error:
            raise Rejected(f"not sent: {error}") from None

    def _exchange(self, commands: Sequence[Command]) -> list[Any]:
        words = [tuple(word.name if isinstance(word, Key) else word for word in each) for each in commands]
        replies: list[Any] = []
        try:
            self._socket.sendall(b"".join(map(hiredis.pack_command, words)))
            while len(replies) < len(commands):
                if (reply := self._parser.take()) is not INCOMPLETE:
                    replies.append(reply)
                elif data := self._socket.recv(1 << 16):
                    self._parser.feed(data)
                else:
                    raise Indeterminate("the node closed the connection")
        except OSError as error:
            raise Indeterminate(str(error)) from None
        return replies


def _checked(replies: list[Any]) -> list[Any]:
    """Return the replies, or raise the exception for the first error among them."""
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            code = str(reply).partition(" ")[0]
            if code == "INDETERMINATE":
                raise Indeterminate(str(reply))
            raise (Rejected if code in REJECTIONS else UnexpectedError)(str(reply))
    return replies
