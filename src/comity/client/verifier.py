"""A Redis proxy for a Byzantine keyspace, which returns only replies that enough replicas have signed.

`comity serve --gateway --charter` runs it on the loopback interface. `Client(trust="quorum")` runs a private
one on a thread, at a Unix socket in a directory that no other user can access.
"""

import asyncio
import contextlib
import os
import shutil
import socket
import ssl
import tempfile
import threading
from pathlib import Path
from typing import Literal

import msgspec

from comity.client.quorum import Quorum
from comity.formats import resp
from comity.parsing import MAX_KEY_BYTES, MAX_LIST_FILE_BYTES, read_json, read_utf8
from comity.protocols.byzantine.charter import CharterError, read_charters, read_secret
from comity.protocols.byzantine.signatures import public_key_of
from comity.store.command import Command
from comity.store.command_table import TABLE, arity_fits, keys_of, unknown_command, wrong_arity
from comity.store.commands.transactions import encode_exec
from comity.system.forks import HomeProcess, has_green_threads, keep_from_children

READ_BYTES = 64 << 10
MAX_PIPELINED_COMMANDS = 64
"""The most pipelined commands of one client that are in progress at once."""
MAX_WATCHED_KEYS = 10_000
UNSUPPORTED_FLAGS = frozenset({"connection", "script", "blocking", "internal"})
"""Flags of commands whose result depends on a single node, and so cannot be verified."""
ABORTED = b"-EXECABORT Transaction discarded because of previous errors.\r\n"


class ProxyConnection:
    """The proxy's state for one connection from an ordinary Redis client."""

    def __init__(self, quorum: Quorum) -> None:
        self.quorum = quorum
        self.prefix = quorum.charter.name.encode() + b":"
        self.protocol: Literal[2, 3] = 2
        self._reset()

    def _reset(self) -> None:
        """Leave MULTI and unwatch all keys."""
        self.watches: dict[bytes, tuple[int, int]] = {}
        """The version of each watched key, which EXEC sends along for the replicas to compare."""
        self.queued: list[list[bytes]] | None = None
        """The commands queued since MULTI, or None outside a transaction."""
        self.transaction_bytes = 0
        self.aborted = False
        """Whether a command was rejected since MULTI, so that EXEC must fail."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Process the client's commands until it disconnects."""
        parser = resp.RequestParser()
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            while parser.error is None and (data := await reader.read(READ_BYTES)):
                commands = parser.feed(data)
                for start in range(0, len(commands), MAX_PIPELINED_COMMANDS):
                    begun = [
                        await self._start_command(args)
                        for args in commands[start : start + MAX_PIPELINED_COMMANDS]
                    ]
                    replies = [each if isinstance(each, bytes) else await each for each in begun]
                    if not writer.is_closing():
                        writer.write(b"".join(replies))
                    await writer.drain()
            if parser.error is not None:
                writer.write(resp.error(f"ERR {parser.error}"))

    async def _start_command(self, args: list[bytes]) -> bytes | asyncio.Future[bytes]:
        """Start a command, and return its reply or a future of it."""
        command = TABLE.get(name := args[0].upper())
        if command is None or not arity_fits(command, len(args)):
            return self._reject(unknown_command(args[:1]) if command is None else wrong_arity(command))
        if not all(key.startswith(self.prefix) for key in keys_of(command, args)):
            return self._reject(
                resp.error(f"ERR this client can only access keys that begin with '{self.prefix.decode()}'")
            )
        if name in (b"EXEC", b"DISCARD"):
            return self._end_transaction(name)
        if self.queued is None and (reply := await self._handle_locally(name, args)):
            return reply
        if refusal := _unsupported_error(command):
            return self._reject(refusal)
        if self.queued is None:
            return self.quorum.submit(args, self.protocol)
        self.transaction_bytes += sum(map(len, args)) + len(args)
        if self.transaction_bytes > self.quorum.max_bytes:
            return self._reject(
                resp.error(f"ERR transaction exceeds the limit of {self.quorum.max_bytes} bytes")
            )
        self.queued.append(args)
        return resp.simple("QUEUED")

    def _reject(self, error: bytes) -> bytes:
        """Return `error`, and make the open transaction, if any, fail at EXEC."""
        self.aborted = self.queued is not None
        return error

    def _end_transaction(self, name: bytes) -> bytes | asyncio.Future[bytes]:
        queued, watches, spoiled = self.queued, self.watches, self.aborted
        if queued is None:
            return resp.error(f"ERR {name.decode()} without MULTI")
        self._reset()
        if name == b"DISCARD":
            return resp.OK
        watched = [(key, *version) for key, version in watches.items()]
        return ABORTED if spoiled else self.quorum.submit(encode_exec(watched, queued), self.protocol)

    async def _handle_locally(self, name: bytes, args: list[bytes]) -> bytes | None:
        """Return the reply to a connection-level command, or None for any other command. Only WATCH asks the
        replicas.
        """
        match [name, *[word.upper() for word in args[1:3]]]:
            case [b"PING"]:
                return resp.simple("PONG")
            case [b"PING" | b"ECHO", _]:
                return resp.bulk(args[1])
            case [b"HELLO", b"2" | b"3" as version]:
                self.protocol = 3 if version == b"3" else 2
                hello = {b"server": resp.bulk(b"comity"), b"proto": resp.integer(self.protocol)}
                return resp.mapping([(resp.bulk(key), value) for key, value in hello.items()], self.protocol)
            case [b"INFO", *_]:
                return resp.bulk(b"loading:0\r\n")  # Some clients wait for that.
            case [b"WATCH", *_]:
                return await self._watch(args)
            case [b"MULTI"]:
                self.queued = []
            case [b"UNWATCH"]:
                self._reset()
            case [b"QUIT"] | [b"SELECT", b"0"] | [b"CLIENT", b"SETINFO" | b"SETNAME", _]:
                pass
            case _:
                return None
        return resp.OK

    async def _watch(self, args: list[bytes]) -> bytes:
        size = self.transaction_bytes + sum(map(len, args))
        if len(self.watches) + len(args) > MAX_WATCHED_KEYS or size > self.quorum.max_bytes:
            return resp.error("ERR too many watched keys")
        reply = await self.quorum.submit(args, 2)
        if reply[:1] == b"-":
            return reply
        versions = msgspec.msgpack.decode(reply.partition(b"\n")[2][:-2], type=list[tuple[int, int]])
        self.watches, self.transaction_bytes = dict(zip(args[1:], versions, strict=True)) | self.watches, size
        return resp.OK


def _unsupported_error(command: Command) -> bytes | None:
    if UNSUPPORTED_FLAGS.isdisjoint(command.flags):
        return None
    return resp.error(
        f"ERR '{command.title.lower()}' is not supported by a verifying client, "
        "because its reply would come from a single node"
    )


def load_quorum(charter: str | Path, key: str | Path, call_s: float, ca: str = "") -> Quorum:
    """Create a `Quorum` from a charter file and a client key file. `ca` is the CA certificate file for TLS.

    Raises `OSError` and `CharterError`.
    """
    newest = read_charters(read_json(charter, MAX_LIST_FILE_BYTES))[-1]
    secret = read_secret(read_utf8(key, MAX_KEY_BYTES))
    if public_key_of(secret) not in newest.clients.values():
        raise CharterError(
            f"{charter} does not list the client key {key}; add it with comity charter amend --add-client"
        )
    tls = ssl.create_default_context(cafile=ca) if ca else None
    if tls is not None:
        tls.check_hostname = False  # A certificate of the cluster names its node, not where it is.
    return Quorum(newest, secret, call_s, tls)


async def serve(quorum: Quorum, *listeners: socket.socket) -> None:
    """Run the proxy on these listening sockets until cancelled."""
    with contextlib.ExitStack() as servers:
        for listener in listeners:
            server = await asyncio.start_server(
                lambda *ends: ProxyConnection(quorum).serve(*ends), sock=listener
            )
            servers.callback(server.close)
        await quorum.run()


def _has_running_loop() -> bool:
    with contextlib.suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False


class Verifier:
    """Runs the proxy on a background thread, on `listener` or else on a private Unix socket at `path`."""

    def __init__(self, quorum: Quorum, listener: socket.socket | None = None) -> None:
        if has_green_threads() and _has_running_loop():
            raise RuntimeError(
                'under gevent, a process can have one event loop: share one client with trust="quorum"'
            )
        self.path = "" if listener else os.path.join(tempfile.mkdtemp(prefix="comity-"), "quorum")
        self._home = HomeProcess("the proxy")
        self._loop = asyncio.new_event_loop()
        listener = listener or socket.create_server(self.path, family=socket.AF_UNIX)
        keep_from_children(listener.fileno())
        self._serving = self._loop.create_task(serve(quorum, listener))
        threading.Thread(target=self._run, name="comity-quorum", daemon=True).start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(asyncio.wait([self._serving]))

    def close(self) -> None:
        """Stop the proxy. This does nothing in a forked child, which shares the parent's proxy."""
        if not self._home.is_inherited and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._serving.cancel)
            if self.path:
                shutil.rmtree(os.path.dirname(self.path), ignore_errors=True)
