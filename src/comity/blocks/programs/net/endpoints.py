"""The operating system's side of a connection, on which transports, sockets and nodes are built.

Its errors and default times are those of Linux; see tcp(7).
"""

import errno
import os
import socket
import struct
from collections.abc import Callable

from comity.blocks.programs.net.pipes import Pipe, Signal
from comity.units import MILLISECOND_NS, SECOND_NS

KERNEL_BYTES = 256 << 10
"""What the buffers of both operating systems hold for one direction."""
RETRANSMISSION_MS = 924_600
"""How long bytes are sent again before the connection times out."""

KEEP_ALIVE = socket.SOL_SOCKET, socket.SO_KEEPALIVE
LINGER = socket.SOL_SOCKET, socket.SO_LINGER
# macOS has another name for the first, and lacks the last.
IDLE_S = socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", -1))
INTERVAL_S = socket.IPPROTO_TCP, socket.TCP_KEEPINTVL
PROBES = socket.IPPROTO_TCP, socket.TCP_KEEPCNT
USER_TIMEOUT_MS = socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", -2)
_DEFAULTS = {IDLE_S: 7200, INTERVAL_S: 75, PROBES: 9, USER_TIMEOUT_MS: RETRANSMISSION_MS}
RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def os_error(code: int) -> OSError:
    """Return the exception for an `errno`."""
    return OSError(code, os.strerror(code))


def _ignore() -> None:
    pass


class Endpoint:
    """A connected socket that never blocks. It works on while its process is paused."""

    def __init__(self, incoming: Pipe, outgoing: Pipe) -> None:
        self._incoming, self._outgoing, self._world = incoming, outgoing, outgoing.world
        self.on_change: Callable[[], None] = _ignore
        """The simulator calls it when the endpoint may have become readable or writable."""
        self.options: dict[tuple[int, int], int | bytes] = {}
        self._unread = bytearray()
        self._has_sent_eof = self._has_received_eof = self.is_closed = False
        self._has_failed = False
        """Whether a reset or a timeout has ended the connection."""
        self._errno = 0
        """Why it has failed. Only one call reports that."""
        self._heard_ns = self._world.now_ns
        self._unanswered_probes = 0
        self._alarm_ns: int | None = None
        incoming.receiver = outgoing.sender = self
        self.on_arrival()

    @classmethod
    def of(cls, incoming: Pipe, outgoing: Pipe) -> Endpoint:
        """Return the endpoint of two pipes, which the first call creates."""
        return incoming.receiver if isinstance(incoming.receiver, cls) else cls(incoming, outgoing)

    # -- the calls of a socket

    @property
    def is_readable(self) -> bool:
        """Whether `recv` would return or fail, and not block."""
        return bool(self._unread) or self._has_received_eof or self._has_failed

    @property
    def is_writable(self) -> bool:
        """Whether `send` would return or fail, and not block."""
        return self._outgoing.untaken_bytes < KERNEL_BYTES or self._has_sent_eof or self._has_failed

    @property
    def has_ended(self) -> bool:
        """Whether neither direction carries anything more."""
        return self._has_failed or (self._has_sent_eof and self._has_received_eof)

    @property
    def has_error(self) -> bool:
        """Whether `take_error` has one."""
        return bool(self._errno)

    def recv(self, most_bytes: int, *, peek: bool = False) -> bytes:
        """Return what has arrived, even before a reset, or no bytes at the end of the stream."""
        if self._unread:
            data = bytes(self._unread[:most_bytes])
            if not peek:
                del self._unread[:most_bytes]
                self._incoming.release(data)
            return data
        if not self.is_readable:
            raise os_error(errno.EAGAIN)
        if self._errno and not self._has_received_eof:
            raise os_error(self.take_error())
        return b""

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send as much as the buffers hold, and return how many bytes that is."""
        if self._has_failed or self._has_sent_eof:
            raise os_error(self.take_error() or errno.EPIPE)
        if not self.is_writable:
            raise os_error(errno.EAGAIN)
        with memoryview(data) as view:
            part = (
                bytes(view.cast("B")[: KERNEL_BYTES - self._outgoing.untaken_bytes]) if view.nbytes else b""
            )
        if part:
            self._outgoing.send(part)
        return len(part)

    def delay(self, delay_ns: int) -> None:
        """Let what it sends next arrive later."""
        self._outgoing.delay(delay_ns)

    def shutdown(self) -> None:
        """End the outgoing stream."""
        if self._has_failed:
            raise os_error(errno.ENOTCONN)
        if not self._has_sent_eof:
            self._has_sent_eof = True
            self._outgoing.send(Signal.EOF)

    def close(self) -> None:
        """Close it. What it has sent still arrives. Unread bytes reset the connection."""
        if self.is_closed:
            return
        self.is_closed, self.on_change = True, _ignore
        if self._has_failed:
            pass
        elif self._unread or self.options.get(LINGER) == RESET_ON_CLOSE:
            self._has_failed = True
            self._outgoing.send(Signal.RESET)
        else:
            self.shutdown()
        self._unread.clear()

    def take_error(self) -> int:
        """Return and forget the number of the error that no call has reported, or 0, as SO_ERROR does."""
        code, self._errno = self._errno, 0
        return code

    def set_option(self, level: int, name: int, value: int | bytes) -> None:
        """Store an option. Those of keep-alive, TCP_USER_TIMEOUT and a SO_LINGER of 0 s have an effect."""
        self.options[level, name] = value
        self._set_alarm()

    def _number(self, option: tuple[int, int]) -> int:
        value = self.options.get(option, 0)
        number: int = value if isinstance(value, int) else struct.unpack_from("i", value)[0]
        return number if number > 0 else _DEFAULTS.get(option, 0)

    # -- the calls of its pipes

    @property
    def has_forgotten(self) -> bool:
        """Whether its machine knows nothing of the connection, and answers with a reset."""
        return self._has_failed or self._outgoing.has_lost_sender

    def on_arrival(self) -> None:
        """Accept or refuse what has arrived."""
        arrived = self._incoming.arrived
        while arrived:
            item = arrived.popleft()
            if item is Signal.RESET:
                self._fail_by_reset()
            elif self.has_forgotten or (self.is_closed and item is not Signal.EOF):
                self._outgoing.refuse()
            elif item is Signal.EOF:
                self._has_received_eof = True
            else:
                self._unread += item
        self._heard_ns, self._unanswered_probes = self._world.now_ns, 0
        self._set_alarm()
        self.on_change()

    def on_taken(self) -> None:
        """Let a writer continue."""
        self.on_change()

    def on_stall(self, *, has_ended: bool) -> None:
        """Begin or cease to count the time for which it sends in vain."""
        if has_ended:
            self._heard_ns, self._unanswered_probes = self._world.now_ns, 0
        self._set_alarm()

    def _fail_by_reset(self) -> None:
        self._fail(errno.EPIPE if self._has_received_eof else errno.ECONNRESET)

    def _fail(self, code: int) -> None:
        if not self._has_failed:
            self._has_failed, self._errno = True, code
            self._outgoing.drop_stalled()
            self.on_change()

    # -- timers

    def _due_ns(self) -> int | None:
        """Return when it gives up on unacknowledged bytes, or, if there are none, when it probes."""
        if self.has_forgotten:
            return None
        if (since_ns := self._outgoing.stalled_since_ns) is not None:
            return since_ns + self._number(USER_TIMEOUT_MS) * MILLISECOND_NS
        if self.is_closed or not self._number(KEEP_ALIVE):
            return None
        silence_s = self._number(IDLE_S) + self._unanswered_probes * self._number(INTERVAL_S)
        return self._heard_ns + silence_s * SECOND_NS

    def _set_alarm(self) -> None:
        due_ns = self._due_ns()
        if due_ns is not None and (self._alarm_ns is None or due_ns < self._alarm_ns):
            self._alarm_ns = max(due_ns, self._world.now_ns)
            self._world.at(self._alarm_ns, self._on_alarm, self._alarm_ns)

    def _on_alarm(self, alarm_ns: int) -> None:
        if alarm_ns != self._alarm_ns:
            return
        self._alarm_ns = None
        if (due_ns := self._due_ns()) is not None and due_ns <= self._world.now_ns:
            if self._outgoing.stalled_since_ns is not None or self._has_probed_enough():
                self._fail(errno.ETIMEDOUT)
            else:
                self._probe()
        self._set_alarm()

    def _has_probed_enough(self) -> bool:
        if not self.options.get(USER_TIMEOUT_MS):
            return self._unanswered_probes >= self._number(PROBES)
        silence_ns = self._world.now_ns - self._heard_ns
        return self._unanswered_probes > 0 and silence_ns >= self._number(USER_TIMEOUT_MS) * MILLISECOND_NS

    def _probe(self) -> None:
        peer = self._outgoing.receiver
        if self._outgoing.is_cut:
            self._unanswered_probes += 1
        elif isinstance(peer, Endpoint) and peer.has_forgotten:
            self._fail_by_reset()
        else:
            self._heard_ns, self._unanswered_probes = self._world.now_ns, 0
