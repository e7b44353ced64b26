"""The unsent replies and unparsed requests of clients that are out of step with the node, and their limits.

Many clients send a whole pipeline before they read a reply. If the node stopped reading whenever it stopped
executing, both sides would wait forever. So a client that does not read goes through these stages:

1. Its write buffer fills. The node stops executing its commands, and further requests are *read ahead*: they
   are kept here, unparsed, which takes a fraction of the memory of parsed commands.
2. The requests reach an input limit. The node executes again, until the replies reach half an output limit.
   This lets a pipeline of any length finish if its replies are small.
3. Nothing can proceed. The client is disconnected once it has read nothing for `output_patience_ns`.

A client that only sends faster than the node executes is never stuck, but may have a timeout for sending, and
then sends its pipeline again. It is read ahead too, while it holds less than it leaves to others of its kind.
A large backlog alone disconnects no client. While the replies of all clients together exceed their limit,
large reads wait, see `comity.node.clients.output_room`.

A connection that the node closes may still be sending its pipeline. Its input is read and discarded until
its last replies are sent.

What was read ahead still runs after the client has ended its input, or has reset its connection.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from comity.node.runtime.request_memory import Use
from comity.server.host_loop import HostLoop
from comity.server.lingering_close import close_after_input, unread_bytes
from comity.units import SECOND_NS

PIECE_BYTES = 256 << 10
"""The most reply bytes that are passed to a transport at once. A TLS transport makes an encrypted copy of
each write, and frees no part of it before the rest.
"""
MIN_CHUNK_BYTES = 16 << 10
"""Requests that are read ahead are joined into chunks of at least this size, to bound the overhead."""
CHECK_INTERVAL_S = 0.5
CHECK_INTERVAL_BYTES = 16 << 20
"""The limits are checked after this time, or after this many further bytes of replies."""
RECHECK_S = 0.005
"""While the buffers are full, the limits are checked this soon after a client has read its replies."""
STALLED_AFTER_S = 1.0
"""A client that has read nothing for this long is the first to be dropped when buffers are full."""


@dataclass
class Closing:
    """How to close a connection once its replies are sent."""

    is_requested: bool
    """Whether the client has caused it. Any other client must keep reading to get its last replies."""
    is_sending: bool
    """Whether the client may send more, so that a plain close would reset the connection."""


class Backlog:
    """The data that waits in both directions of one connection."""

    def __init__(self, number: int, transport: asyncio.Transport, now_s: float) -> None:
        self.number = number
        self.transport = transport
        self.requests: deque[bytes] = deque()
        self.request_bytes = 0
        self.is_buffer_full = False
        """Whether the transport has asked for a pause in writing."""
        self.is_writable = True
        """Whether the node may produce replies, as it was last told."""
        self.is_paused = False
        """Whether the node takes no input."""
        self.is_waiting = False
        """Whether the last check found the connection in a wait that may be long, such as that of BLPOP."""
        self.is_reading = True
        self.is_feed_scheduled = False
        self.has_ended = False
        """Whether the client has closed its direction of the connection."""
        self.closing: Closing | None = None
        """Set once the node has ended the connection."""
        self._replies: deque[bytes | memoryview] = deque()
        self._queued_bytes = 0
        self.buffered_bytes = 0
        """What the transport had when it asked for a pause. It frees no part of a write before the rest."""
        self._written_bytes = 0
        self._taken_bytes = -unread_bytes(self.transport)
        """A count that grows as the client reads. Only its changes matter."""
        self._progress_s = now_s

    @property
    def reply_bytes(self) -> int:
        """The size of the unsent replies, here and in the transport."""
        return self._queued_bytes + self.transport.get_write_buffer_size()

    @property
    def held_bytes(self) -> int:
        """The memory of the unsent replies, which includes the sent part of a large one."""
        first = self._replies[0] if self._replies else b""
        sent = memoryview(first.obj).nbytes - len(first) if isinstance(first, memoryview) else 0
        return self._queued_bytes + sent + max(self.buffered_bytes, self.transport.get_write_buffer_size())

    @property
    def has_queued_replies(self) -> bool:
        """Whether there are replies that the transport has not received yet."""
        return bool(self._replies)

    def add_requests(self, data: bytes) -> None:
        """Keep input until the node takes it."""
        self.request_bytes += len(data)
        if self.requests and len(self.requests[-1]) < MIN_CHUNK_BYTES:
            data = self.requests.pop() + data
        self.requests.append(data)

    def add_replies(self, data: bytes) -> None:
        """Queue replies for `send`."""
        self._queued_bytes += len(data)
        self._replies.append(data)

    def send(self, everything: bool = False) -> None:
        """Pass replies to the transport until its buffer is full, or else `everything`."""
        while self._replies and (everything or not self.is_buffer_full) and not self.transport.is_closing():
            piece = self._replies.popleft()
            if len(piece) > PIECE_BYTES and not everything:
                self._replies.appendleft(memoryview(piece)[PIECE_BYTES:])
                piece = bytes(piece[:PIECE_BYTES])  # A view would keep the whole reply in memory.
            self._queued_bytes -= len(piece)
            self._written_bytes += len(piece)
            self.transport.write(piece)

    def discard(self) -> None:
        """Free the requests and the queued replies."""
        self.requests.clear()
        self._replies.clear()
        self.request_bytes = self._queued_bytes = 0

    def replace_transport(self, transport: asyncio.Transport) -> None:
        """Drop the unsent replies, and send further ones to `transport`."""
        self.transport, self.is_buffer_full = transport, False
        self._replies.clear()
        self._queued_bytes = self.buffered_bytes = 0

    def restart_clock(self, now_s: float) -> None:
        """Count `stalled_s` from now."""
        self._progress_s = now_s

    def stalled_s(self, now_s: float) -> float:
        """Return the seconds since the client was last seen to read anything."""
        taken = self._written_bytes - unread_bytes(self.transport)
        if taken > self._taken_bytes:
            self._progress_s = now_s
        self._taken_bytes = taken
        return now_s - self._progress_s


class Backlogs:
    """The flow control of a node's clients.

    `on_change` is called with a connection's number when its backlog is created or removed. While it has one,
    its input must go to `receive` and its replies to `write`.
    """

    def __init__(
        self, driver: HostLoop, deliver: Callable[[int, bytes], None], on_change: Callable[[int], None]
    ) -> None:
        self.driver = driver
        self.bounds = driver.host.config.bounds
        self.by_number: dict[int, Backlog] = {}
        self.cut_short: set[int] = set()
        """The closing connections that have lost requests. Their later input must not run either."""
        self._deliver = deliver
        self._on_change = on_change
        self._request_bytes = 0
        self._checked_reply_bytes = 0
        """The unsent replies of all clients at the last check."""
        self._added_reply_bytes = 0
        """The replies that were added since then."""
        self._is_check_due = False
        self._check_timer: asyncio.TimerHandle | None = None
        self._memory = driver.host.context.memory
        self._memory.track(Use.READ_AHEAD, lambda: self._request_bytes)
        self._input_bytes = self.bounds.input_bytes
        """The limit on the requests of all clients, as of the last check."""

    def open(self, number: int, transport: asyncio.Transport) -> Backlog:
        """Return a connection's backlog, which is created if it has none."""
        if number not in self.by_number:
            loop = self.driver.loop
            self.by_number[number] = Backlog(number, transport, loop.time())
            self._on_change(number)
            self._keep_checking()
        return self.by_number[number]

    def _keep_checking(self) -> None:
        """Check the limits at intervals, until no client has a backlog and no read waits."""
        if self._check_timer is None:
            self._check_timer = self.driver.loop.call_later(CHECK_INTERVAL_S, self._on_check_timer)

    def remove(self, number: int) -> None:
        """Discard a connection's backlog, if it has one."""
        if (backlog := self.by_number.pop(number, None)) is not None:
            self._request_bytes -= backlog.request_bytes
            backlog.discard()
            self._on_change(number)
            self._check_soon()

    def _check_soon(self) -> None:
        """Measure again if reads may be waiting, because a client has freed its replies."""
        if self.driver.host.clients.output_room.is_full and not self._is_check_due:
            self._is_check_due = True
            self.driver.loop.call_later(RECHECK_S, self._enforce_output_limits)

    def flush(self, number: int) -> None:
        """Pass all replies to the transport of a connection that is about to close, and drop its requests."""
        if (backlog := self.by_number.get(number)) is not None:
            self.cut_short.add(number)
            backlog.send(everything=True)
            self._request_bytes -= backlog.request_bytes
            backlog.discard()
            backlog.is_paused = False

    def close(self, number: int, transport: asyncio.Transport, closing: Closing) -> None:
        """Close a connection once its replies are sent, and drop its requests."""
        if number not in self.by_number and not transport.get_write_buffer_size():
            _close(transport, closing)
            return
        backlog = self.open(number, transport)
        backlog.closing = closing
        closing.is_sending |= bool(backlog.requests)
        self._request_bytes -= backlog.request_bytes
        backlog.requests.clear()
        backlog.request_bytes = 0
        if not (backlog.is_reading or backlog.has_ended):
            backlog.is_reading = True
            transport.resume_reading()
        self._update(backlog)

    def shut_down(self) -> None:
        """Stop checking the limits."""
        if self._check_timer is not None:
            self._check_timer.cancel()

    # -- events

    def receive(self, backlog: Backlog, data: bytes) -> None:
        """Handle input from a client."""
        if backlog.closing is not None:
            backlog.closing.is_sending = True
            return
        backlog.add_requests(data)
        self._request_bytes += len(data)
        self._update(backlog)

    def write(self, backlog: Backlog, data: bytes) -> None:
        """Send or queue replies."""
        backlog.add_replies(data)
        self._update(backlog)
        self._count_replies(len(data))

    def set_paused(self, backlog: Backlog, paused: bool) -> None:
        """Record whether the node takes input from a connection."""
        backlog.is_paused, backlog.is_waiting = paused, False
        self._update(backlog)

    def on_buffer_full(self, backlog: Backlog) -> None:
        """Handle a transport's request to stop writing."""
        backlog.is_buffer_full, backlog.buffered_bytes = True, backlog.transport.get_write_buffer_size()
        backlog.restart_clock(self.driver.loop.time())
        self._update(backlog)
        if not backlog.has_queued_replies:  # Otherwise `write` has counted them.
            self._count_replies(backlog.reply_bytes)

    def on_buffer_drained(self, backlog: Backlog) -> None:
        """Handle a transport's request for more data."""
        backlog.is_buffer_full, backlog.buffered_bytes = False, 0
        self._update(backlog)
        if not backlog.has_queued_replies:
            self._check_soon()

    def on_end_of_input(self, backlog: Backlog) -> None:
        """Keep a half-closed connection until the node has answered its requests."""
        backlog.has_ended = True
        backlog.restart_clock(self.driver.loop.time())
        self._report_end(backlog)

    def on_reset(self, number: int, transport: asyncio.Transport, rest: bytes) -> None:
        """Pass on the requests of a connection that is lost, followed by `rest` if there is room for it. Its
        replies go to `transport` from now on.
        """
        backlog = self.open(number, transport)
        backlog.replace_transport(transport)
        if rest and self._request_bytes < self._input_bytes:
            self._request_bytes += len(rest)
            for start in range(0, len(rest), PIECE_BYTES):
                backlog.add_requests(rest[start : start + PIECE_BYTES])
        self.on_end_of_input(backlog)
        self._update(backlog)

    def _report_end(self, backlog: Backlog) -> None:
        if backlog.has_ended and not backlog.requests:
            self.driver.deliver(self.driver.host.client_input.on_last_request, backlog.number)

    # -- flow control

    def _update(self, backlog: Backlog) -> None:
        """Send what fits, and decide whether the node executes and whether the socket is read."""
        backlog.send()
        number, transport = backlog.number, backlog.transport
        if transport.is_closing() or number not in self.by_number:
            return
        if backlog.closing is not None:
            if not backlog.reply_bytes:
                self.remove(number)
                self.driver.loop.call_soon(_close, transport, backlog.closing)  # Not inside its callback.
            return
        reads_ahead = self._may_read_ahead(backlog)
        writable = not backlog.is_buffer_full or (not reads_ahead and self._may_add_replies(backlog))
        if writable != backlog.is_writable:
            backlog.is_writable = writable
            backlog.is_paused |= not writable
            self.driver.deliver(self.driver.host.client_input.on_writable, number, writable)
        takes_input = writable and not backlog.is_paused
        if takes_input and backlog.requests and not backlog.is_feed_scheduled:
            backlog.is_feed_scheduled = True
            self.driver.loop.call_soon(self._feed, backlog)
        if backlog.has_ended:
            return
        in_step = takes_input and not backlog.requests
        if (reading := in_step or reads_ahead) != backlog.is_reading:
            backlog.is_reading = reading
            (transport.resume_reading if reading else transport.pause_reading)()
        if in_step and not backlog.is_buffer_full:
            self.remove(number)

    def _feed(self, backlog: Backlog) -> None:
        """Pass one chunk of requests to the node, as if it had just been read."""
        backlog.is_feed_scheduled = False
        if backlog.requests and not backlog.is_paused:
            data = backlog.requests.popleft()
            backlog.request_bytes -= len(data)
            self._request_bytes -= len(data)
            if backlog.has_ended and not backlog.reply_bytes:
                backlog.restart_clock(self.driver.loop.time())  # It may have turned its replies off.
            self._deliver(backlog.number, data)
            self._report_end(backlog)
            self._update(backlog)

    def _may_read_ahead(self, backlog: Backlog) -> bool:
        """Return whether a client's requests must be read although the node takes none, and there is room."""
        bounds = self.bounds
        if backlog.request_bytes >= bounds.connection_input_bytes:
            return False
        if not backlog.is_buffer_full:
            # Such a client is never dropped, so half of the room is kept for those that would be stuck.
            free_bytes = self._input_bytes // 2 - self._request_bytes
            if backlog.is_waiting:
                return free_bytes > 0
            return (
                backlog.request_bytes < free_bytes
                and self._is_authenticated(backlog)
                and not self.driver.host.client_input.is_throttled(backlog.number)
            )
        # One chunk always fits. It shows whether the client has more to send.
        return not backlog.requests or (
            self._request_bytes < self._input_bytes and self._is_authenticated(backlog)
        )

    def _may_add_replies(self, backlog: Backlog) -> bool:
        return (
            backlog.reply_bytes < self.bounds.connection_output_bytes // 2
            and self._checked_reply_bytes + self._added_reply_bytes < self.bounds.output_bytes // 2
            and self._is_authenticated(backlog)
        )

    def _is_authenticated(self, backlog: Backlog) -> bool:
        connection = self.driver.host.clients.connections.get(backlog.number)
        return connection is not None and connection.login.permissions is not None

    # -- limits

    def _count_replies(self, added_bytes: int) -> None:
        self._added_reply_bytes += added_bytes
        if self._added_reply_bytes > CHECK_INTERVAL_BYTES:
            self._enforce_output_limits()

    def _on_check_timer(self) -> None:
        self._check_timer = None
        self._input_bytes = min(self.bounds.input_bytes, self._memory.share(Use.READ_AHEAD))
        self._enforce_output_limits()
        self._resolve_stalls()
        room = self.driver.host.clients.output_room
        if self.by_number or room.needs_measuring:
            self._keep_checking()

    def _has_lost_patience(self, backlog: Backlog) -> bool:
        return backlog.stalled_s(self.driver.loop.time()) * SECOND_NS >= self.bounds.output_patience_ns

    def _enforce_output_limits(self) -> None:
        """Disconnect clients that have stopped reading and exceed a limit on unsent replies, alone or
        together, and tell the node what the others hold.

        Commands wait for room, and so exceed the limit only by their reserve and the last reply. Beyond that
        are pushes and unexpectedly large replies. For those, clients are dropped at once if they have paused
        or receive pushes. Any other client keeps its connection for as long as it reads.
        """
        now_s, host, self._is_check_due = self.driver.loop.time(), self.driver.host, False
        ranks: dict[Backlog, tuple[bool, bool, int]] = {}
        largest = 0
        for backlog in list(self.by_number.values()):
            size, has_stopped = backlog.held_bytes, self._has_lost_patience(backlog)
            if size:  # Otherwise the client may be waiting for the room that these take.
                size += host.scatter_gather.early_replies.held_bytes(backlog.number)
            if has_stopped and backlog.reply_bytes > self.bounds.connection_output_bytes:
                self._drop(backlog, "its replies exceed bounds.connection_output_bytes, and it reads none")
            elif size:
                has_pushes = host.client_input.receives_pushes(backlog.number)
                ranks[backlog] = has_stopped, has_pushes or backlog.stalled_s(now_s) > STALLED_AFTER_S, size
                largest = largest if has_pushes else max(largest, size)
        total, room = sum(size for _, _, size in ranks.values()), host.clients.output_room
        limit = self.bounds.output_bytes + host.context.request_limits.extra_bytes
        ceiling = limit + self.bounds.output_bytes + largest
        limit = room.limit_bytes if room.waiting else limit
        for worst in sorted(ranks, key=ranks.__getitem__, reverse=True) if total > limit else ():
            has_stopped, is_behind, size = ranks[worst]
            if total <= (limit if has_stopped else ceiling) or not (has_stopped or is_behind):
                break
            self._drop(worst, f"the replies of all clients ({total} bytes) exceed bounds.output_bytes")
            total -= size
            del ranks[worst]
        self._checked_reply_bytes, self._added_reply_bytes = total, 0
        if total or room.needs_measuring:
            self.driver.deliver(room.on_measured, {each.number: size for each, (_, _, size) in ranks.items()})

    def _resolve_stalls(self) -> None:
        """Let clients use room that has become free, and drop those that can neither send nor be served.

        The client with the most requests comes first, since dropping it may free the others.
        """
        client_input = self.driver.host.client_input
        for backlog in sorted(self.by_number.values(), key=lambda each: -each.request_bytes):
            backlog.is_waiting = client_input.is_waiting(backlog.number)
            self._update(backlog)
            if backlog.number not in self.by_number or not self._has_lost_patience(backlog):
                continue
            if backlog.closing is not None:
                if not backlog.closing.is_requested:
                    self._drop(backlog, "the node has ended its connection, and it reads no replies")
            elif backlog.has_ended:
                if backlog.is_waiting and not backlog.reply_bytes:
                    backlog.transport.close()  # The client is probably gone.
            elif not (backlog.is_writable or backlog.is_reading):
                own = backlog.request_bytes >= self.bounds.connection_input_bytes
                limit = "bounds.connection_input_bytes" if own else "bounds.input_bytes"
                cause = f"has reached {limit}" if self._is_authenticated(backlog) else "is unauthenticated"
                self._drop(backlog, f"its pipeline {cause}, and it reads no replies")

    def _drop(self, backlog: Backlog, reason: str) -> None:
        self.driver.log_event(
            "client closed: it does not take its answers",
            connection=backlog.number,
            reason=reason,
            waiting_bytes=backlog.reply_bytes,
            request_bytes=backlog.request_bytes,
        )
        self.cut_short.add(backlog.number)
        backlog.transport.abort()
        self.remove(backlog.number)


def _close(transport: asyncio.Transport, closing: Closing) -> None:
    if closing.is_sending:
        close_after_input(transport)
    else:
        transport.close()
