"""The replication link to one server: a thread that receives and spools, however busy the follower is.

The link must not pass for a replica that could take over. It announces no port, so Sentinel cannot reach or
promote it. It acknowledges offset 0, which keeps it connected but satisfies neither WAIT nor FAILOVER.
"""

import re
import socket
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import redis

from comity.client.adapter import socket_of
from comity.ops.transfer.connection import connection_pool
from comity.ops.transfer.spool import Spool, SpoolError

CHUNK_BYTES = 256 << 10
POLL_S = 0.1
GATHER_S, SMALL_CHUNK_BYTES = 0.02, 16 << 10
"""The pause after a small chunk, so that writes are not received, spooled and sent one by one."""
ACKNOWLEDGEMENT_INTERVAL_S = 1.0
SILENCE_LIMIT_S = 60.0
"""How long a link may be silent. It is the default of `repl-timeout`; servers send a PING every 10 s."""
RETRY_S, MAX_RETRY_S = 0.2, 30.0
STEP_ASIDE_S = 2.0
MAX_LINE_BYTES = 4096
TEMPORARY_ERRORS = (b"-NOMASTERLINK", b"-LOADING", b"-BUSY", b"-MASTERDOWN", b"-TRYAGAIN")
ANNOUNCEMENTS = (
    (b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"),
    (b"REPLCONF", b"version", b"9.0.0"),  # Valkey sends hash field TTLs only to replicas that can read them.
)
SLOT_CHANGE = re.compile(rb"\$7\r\nCLUSTER\r\n\$7\r\nSETSLOT\r\n", re.IGNORECASE)
"""The one command that is acknowledged, because Valkey fails it unless every replica does so."""


class PsyncForbiddenError(Exception):
    """The server does not let this client replicate. The message says why."""


@dataclass
class History:
    """A snapshot, and the stream of commands that follows it."""

    replication_id: str
    """The server's name for the history. It changes in a failover, while the offsets continue."""
    start_offset: int
    received_offset: int
    snapshot: Spool = field(default_factory=Spool)
    stream: Spool = field(default_factory=Spool)

    def close(self) -> None:
        """Delete what has not been read."""
        self.snapshot.close()
        self.stream.close()


class Link:
    """Receives from one server, and reconnects until it is closed. It sets `arrived` when it has news.

    With `must_connect`, it fails instead if the first attempt does.
    """

    def __init__(self, options: Mapping[str, Any], arrived: threading.Event, *, must_connect: bool) -> None:
        self.options = options
        """The options of the connection. Assigning others moves the link to that server."""
        self._arrived = arrived
        self.history: History | None = None
        """The latest history whose snapshot is complete. The caller that takes one must close it."""
        self.problem = ""
        """Why the link is down, if it is."""
        self.failure: Exception | None = None
        """What has ended the thread."""
        self.answered = threading.Event()
        """Set once a server has accepted PSYNC, or the thread has ended."""
        if not must_connect:
            self.answered.set()
        self._closed = threading.Event()
        self._retry_s, self._away_until = RETRY_S, 0.0
        self._thread = threading.Thread(target=self._run, name="psync", daemon=True)
        self._thread.start()

    def step_aside(self) -> None:
        """Disconnect for a moment, so that a server that is shutting down does not wait for this link."""
        self._away_until = time.monotonic() + STEP_ASIDE_S

    def close(self) -> None:
        """Disconnect, and delete what has not been read."""
        self._closed.set()
        self._thread.join(5 * POLL_S)  # A thread that is still connecting ends by itself.
        if self.history:
            self.history.close()

    def _run(self) -> None:
        try:
            while not self._closed.is_set():
                options = self.options
                try:
                    self._replicate(options)
                except (OSError, redis.RedisError, PsyncForbiddenError) as error:
                    if not self.answered.is_set():
                        raise
                    self.problem = str(error)
                if options is self.options:
                    self._closed.wait(max(self._retry_s, self._away_until - time.monotonic()))
        except Exception as error:  # noqa: BLE001 - the follower's thread raises it
            self.failure = error
        self.answered.set()
        self._arrived.set()

    def _replicate(self, options: Mapping[str, Any]) -> None:
        """Connect, and receive until the connection fails."""
        connection = connection_pool(options).make_connection()
        try:
            connection.connect()
            connected = socket_of(connection)
            wire = _Wire(connected, lambda: self._closed.is_set() or self.options is not options)
            history = self._synchronize(wire)
            self.problem, self._retry_s = "", RETRY_S
            self._receive_stream(wire, history)
        finally:
            connection.disconnect()

    def _synchronize(self, wire: _Wire) -> History:
        """Continue the history if the server can, or else receive the snapshot of a new one."""
        history = self.history
        place = (history.replication_id, history.received_offset + 1) if history else ("?", -1)
        try:
            for announcement in ANNOUNCEMENTS:
                wire.send(*announcement)
                wire.line()  # An older server rejects what it does not know, and works without it.
            wire.send(b"PSYNC", place[0].encode(), b"%d" % place[1])
            while not (reply := wire.line()):  # The server sends empty lines until a snapshot starts.
                self.answered.set()
        except ConnectionError:
            if self.answered.is_set():
                raise
            raise PsyncForbiddenError("the source closed the connection when asked to replicate") from None
        if history and (match := re.fullmatch(rb"\+CONTINUE ?(\w*)", reply)):
            history.replication_id = match[1].decode() or history.replication_id
            return history
        if reply.startswith(TEMPORARY_ERRORS):
            self.answered.set()
            raise ConnectionError(reply[1:].decode(errors="replace"))
        if not (match := re.fullmatch(rb"\+FULLRESYNC (\w+) (\d+)", reply)):
            raise PsyncForbiddenError(f"the source rejects PSYNC: {reply[1:200].decode(errors='replace')}")
        self.answered.set()
        self.problem = ""
        self._retry_s = min(4 * self._retry_s, MAX_RETRY_S)  # Each attempt costs the server a fork.
        fresh = History(match[1].decode(), int(match[2]), int(match[2]))
        try:
            _receive_snapshot(wire, fresh.snapshot)
        except OSError, SpoolError:
            fresh.close()
            raise
        self.history = fresh
        self._arrived.set()
        return fresh

    def _receive_stream(self, wire: _Wire, history: History) -> None:
        tail, acknowledge_at = b"", 0.0
        interval_s = POLL_S  # After a diskless snapshot, the stream awaits an acknowledgement.
        while True:
            if time.monotonic() < self._away_until:
                raise ConnectionError("the source is shutting down")
            if time.monotonic() >= acknowledge_at:
                wire.send(b"REPLCONF", b"ACK", b"0")
                acknowledge_at = time.monotonic() + interval_s
                interval_s = min(2 * interval_s, ACKNOWLEDGEMENT_INTERVAL_S)
            if chunk := wire.receive():
                history.stream.put(chunk)
                history.received_offset += len(chunk)
                self._arrived.set()
                recent = tail + chunk
                if SLOT_CHANGE.search(recent):
                    wire.send(b"REPLCONF", b"ACK", b"%d" % history.received_offset)
                tail = recent[-128:]
                if len(chunk) < SMALL_CHUNK_BYTES:
                    time.sleep(GATHER_S)


def _receive_snapshot(wire: _Wire, spool: Spool) -> None:
    """Spool an RDB file that has its length in front or, if it is sent without a disk, a mark at its end."""
    while not (header := wire.line()):
        pass
    if header[1:].isdigit():
        left_bytes = int(header[1:])
        while left_bytes:
            chunk = wire.receive()
            spool.put(chunk[:left_bytes])
            wire.unread(chunk[left_bytes:])
            left_bytes -= min(len(chunk), left_bytes)
    elif header.startswith(b"$EOF:"):
        mark, held = header[5:], b""
        while (end := held.find(mark)) < 0:
            spool.put(held[: -len(mark)])
            held = held[-len(mark) :] + wire.receive()
        spool.put(held[:end])
        wire.unread(held[end + len(mark) :])
    else:
        raise ConnectionError(f"the source sent no snapshot: {header[:200].decode(errors='replace')}")


class _Wire:
    """A socket whose reads raise `OSError` if it is closed, silent for too long, or no longer wanted."""

    def __init__(self, connected: socket.socket, is_unwanted: Callable[[], bool]) -> None:
        connected.settimeout(POLL_S)
        self._socket, self._is_unwanted = connected, is_unwanted
        self._unread = b""
        self._heard_at = time.monotonic()

    def send(self, *args: bytes) -> None:
        """Send a command."""
        words = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in args)
        self._socket.sendall(b"*%d\r\n%b" % (len(args), words))

    def receive(self) -> bytes:
        """Return the next bytes, or b"" if none arrive within `POLL_S`."""
        if self._is_unwanted():
            raise ConnectionError("the master has changed")
        if chunk := self._unread:
            self._unread = b""
            return chunk
        try:
            chunk = self._socket.recv(CHUNK_BYTES)
        except TimeoutError:
            if time.monotonic() - self._heard_at > SILENCE_LIMIT_S:
                raise
            return b""
        if not chunk:
            raise ConnectionError("the source closed the replication link")
        self._heard_at = time.monotonic()
        return chunk

    def unread(self, data: bytes) -> None:
        """Give back the end of what `receive` has just returned."""
        self._unread = data

    def line(self) -> bytes:
        """Return the next line, without its end."""
        data = b""
        while b"\n" not in data:
            if len(data) > MAX_LINE_BYTES:
                raise ConnectionError("the source does not speak the replication protocol")
            data += self.receive()
        line, _, self._unread = data.partition(b"\n")
        return line.rstrip(b"\r")
