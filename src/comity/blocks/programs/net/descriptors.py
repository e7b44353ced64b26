"""A socket as the operating system has it: fresh, listening, connecting or connected. No call here blocks."""

import errno
import fcntl
import itertools
import os
import select
from collections import deque
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.net.endpoints import LINGER, RESET_ON_CLOSE, Endpoint, os_error
from comity.blocks.programs.net.hosts import LOOPBACK, Host, is_own_name
from comity.blocks.programs.net.pipes import is_cut
from comity.blocks.programs.net.ports import Connection, Ports
from comity.blocks.programs.net.transports import Address
from comity.blocks.programs.process.lives import Life, Machine
from comity.units import MILLISECOND_NS, SECOND_NS

STALE_NUMBER = 1 << 24
"""The number of a socket whose run has ended. Real descriptors are below, and simulated ones above."""
CONNECT_TIMEOUT_NS = 127 * SECOND_NS
"""When Linux gives up."""
CONNECT_RETRY_NS = 200 * MILLISECOND_NS


def _host_and_port(address: Any) -> tuple[Host, int]:
    if not isinstance(address, tuple) or len(address) != 2 or not isinstance(address[1], int):
        raise TypeError(f"an AF_INET address must be a pair of a host and a port, not {address!r}")
    if not 0 <= address[1] <= 0xFFFF:
        raise OverflowError("port must be 0-65535.")
    return address


class Descriptors:
    """The sockets of all processes, by their numbers."""

    def __init__(self, loop: Loop, ports: Ports) -> None:
        self.loop, self.ports = loop, ports
        self.by_number: WeakValueDictionary[int, Descriptor] = WeakValueDictionary()
        self._numbers = itertools.count(STALE_NUMBER + 1)
        self.on_open: Callable[[Descriptor], None] | None = None
        """In a forked child, this leaves each fresh socket to the parent."""

    def add(self, descriptor: Descriptor) -> int:
        """Return a new number for a socket."""
        self.by_number[number := next(self._numbers)] = descriptor
        return number

    def replace_file_calls(self, substitutes: Substitutes) -> None:
        """Let the calls for files that servers and `multiprocessing` make take a socket's number."""

        def control(real: Callable[..., Any], fd: Any, command: int, *args: Any) -> Any:
            if (fd if isinstance(fd, int) else fd.fileno()) < STALE_NUMBER:
                return real(fd, command, *args)
            if command not in (fcntl.F_GETFD, fcntl.F_SETFD):
                self.loop.refuse("fcntl.fcntl for a socket", "use the socket's methods")
            return 0

        def set_inheritable(real: Callable[[int, bool], None], fd: int, inheritable: bool) -> None:
            if fd < STALE_NUMBER:
                real(fd, inheritable)

        def close(real: Callable[[int], None], fd: int) -> None:
            if (descriptor := self.by_number.get(fd)) is not None and descriptor.users:
                descriptor.release()
            else:
                real(fd)

        def read(real: Callable[[int, int], bytes], fd: int, size: int) -> bytes:
            if (descriptor := self.by_number.get(fd)) is None:
                return real(fd, size)
            self.loop.threads.wait(descriptor.is_readable)
            return descriptor.recv(size)

        def write(real: Callable[[int, Any], int], fd: int, data: Any) -> int:
            if (descriptor := self.by_number.get(fd)) is None:
                return real(fd, data)
            self.loop.threads.wait(descriptor.is_writable)
            return descriptor.send(bytes(data))

        substitutes.replace(os, "read", read)
        substitutes.replace(os, "write", write)
        substitutes.replace(fcntl, "fcntl", control)
        substitutes.replace(os, "set_inheritable", set_inheritable)
        substitutes.replace(os, "close", close)


class Descriptor:
    """Belongs to `life`, and closes with it. To other users it then looks as if its peer had closed it."""

    def __init__(self, table: Descriptors, life: Life, connection: Connection | None = None) -> None:
        self.table, self.life = table, life
        self.number = table.add(self)
        self.own: Address = ("0.0.0.0", 0)  # noqa: S104
        self.connection: Connection | None = None
        self.endpoint: Endpoint | None = None
        self.backlog: deque[Descriptor] = deque()
        self.options: dict[tuple[int, int], Any] = {}
        self.watchers: dict[object, Callable[[], None]] = {}
        """What to call when it may have become ready."""
        self.users = 0
        """How many socket objects, numbers and calls keep it open."""
        self.is_listening = self.is_connecting = self.is_closed = False
        self._is_read_shut = self._is_handed_over = False
        self._error: OSError | None = None
        life.resources[self] = self.close
        if connection is not None:
            self._attach(connection)
        elif table.on_open is not None:
            table.on_open(self)

    def is_open_in(self, life: Life) -> bool:
        """Return whether a child of `life` inherits it. An event loop's connections stay with that loop."""
        return self.life is life and self.users > 0 and not (self.is_closed or self._is_handed_over)

    def _attach(self, connection: Connection) -> None:
        self.connection, self.own = connection, connection.own
        self.endpoint = Endpoint.of(connection.incoming, connection.outgoing)
        self.endpoint.on_change = self.notify
        for (level, name), value in self.options.items():
            self.endpoint.set_option(level, name, value)

    def notify(self) -> None:
        """Call its watchers."""
        for watcher in list(self.watchers.values()):
            watcher()

    def set_option(self, level: int, name: int, value: Any) -> None:
        """Set an option for its connection, or for those that it will make or accept."""
        self.options[level, name] = value
        if self.endpoint is not None and not self.is_closed:
            self.endpoint.set_option(level, name, value)

    # -- listening

    def _check_open(self) -> None:
        if self.is_closed:
            raise os_error(errno.EBADF)

    def check_own(self, host: Host) -> None:
        """Raise an error unless it is a name or an address of the socket's machine."""
        machine = self.life.machine
        if not (is_own_name(host) or host in (machine.name, self.table.ports.hosts.ip_of(machine))):
            raise OSError(errno.EADDRNOTAVAIL, f"process {machine.name} cannot listen on {host!r}")

    def bind(self, address: Any) -> None:
        """Take a port. The socket shows the address under which other processes reach it."""
        self._check_open()
        host, port = _host_and_port(address)
        ports, machine = self.table.ports, self.life.machine
        if self.own[1]:
            raise os_error(errno.EINVAL)
        self.check_own(host)
        ports.bind(machine, port := port or ports.free_port(machine), self)
        self.own = ports.hosts.ip_of(machine), port

    def listen(self) -> None:
        """Let connections in. Their queue has no limit."""
        self._check_open()
        if self.connection is not None or self.is_connecting:
            raise os_error(errno.EINVAL)
        if not self.own[1]:
            self.bind(("", 0))
        self.is_listening = True

    def enqueue(self, connection: Connection) -> None:
        """Take a connection at once, as the operating system does even for a paused process."""
        self.backlog.append(accepted := Descriptor(self.table, self.life, connection))
        for (level, name), value in self.options.items():
            accepted.set_option(level, name, value)
        self.notify()

    def accept(self) -> Descriptor:
        """Return the oldest new connection."""
        if not self.backlog:
            raise os_error(errno.EAGAIN if self.is_listening else errno.EINVAL)
        return self.backlog.popleft()

    # -- connecting

    def connect(self, address: Any, *, is_recorded: bool = False) -> None:
        """Begin to connect. When `is_connecting` ends, `take_error` has the result."""
        self._check_open()
        host, port = _host_and_port(address)
        if self.is_connecting:
            raise os_error(errno.EALREADY)
        if self.connection is not None or self.is_listening:
            raise os_error(errno.EISCONN)
        ports, source, world = self.table.ports, self.life.machine, self.life.loop.world
        if is_own_name(host):
            target, own_ip, peer_ip = source, LOOPBACK, LOOPBACK
        else:
            target = ports.hosts.find(host)
            own_ip, peer_ip = ports.hosts.ip_of(source), ports.hosts.ip_of(target)
        self.own = own_ip, self.own[1] or ports.free_port(source)
        self.is_connecting, self._error = True, None
        attempt = target, (peer_ip, port), world.now_ns + CONNECT_TIMEOUT_NS, is_recorded
        world.after(2 * ports.links.latency_ns(), self._reach, *attempt)

    def _reach(self, target: Machine, peer: Address, deadline_ns: int, is_recorded: bool) -> None:
        ports, source, world = self.table.ports, self.life.machine, self.life.loop.world
        if self.is_closed:
            return
        if not is_cut(source, target):
            try:
                self._attach(ports.connect(source, self.own, target, peer))
            except ConnectionRefusedError as error:
                self._error = error.with_traceback(None)
        elif world.now_ns < deadline_ns:
            world.after(CONNECT_RETRY_NS, self._reach, target, peer, deadline_ns, is_recorded)
            return
        else:
            self._error = TimeoutError(errno.ETIMEDOUT, f"the connection to {target.name} timed out")
        if self._error is None and not is_recorded:
            ports.note_unrecorded(target)
        self.is_connecting = False
        self.notify()

    def take_error(self) -> OSError | None:
        """Return and forget the error that no call has reported, as `SO_ERROR` does."""
        error, self._error = self._error, None
        if error is None and self.endpoint is not None and (number := self.endpoint.take_error()):
            return os_error(number)
        return error

    # -- bytes

    def is_readable(self) -> bool:
        """Return whether `recv` or `accept` has a result or an error."""
        if self.endpoint is not None:
            return self.is_closed or self._is_read_shut or self.endpoint.is_readable
        return bool(self.backlog) if self.is_listening else not self.is_connecting

    def is_writable(self) -> bool:
        """Return whether `send` has a result or an error."""
        if self.endpoint is not None:
            return self.is_closed or self.endpoint.is_writable
        return not (self.is_listening or self.is_connecting)

    def events(self) -> int:
        """Return what `poll` reports."""
        events = select.POLLIN if self.is_readable() else 0
        if self.is_writable():
            events |= select.POLLOUT
        if self._error is not None:
            events |= select.POLLERR | select.POLLHUP
        elif self.endpoint is not None and self.endpoint.has_ended:
            events |= select.POLLHUP | (select.POLLERR if self.endpoint.has_error else 0)
        return events

    def _connected(self, otherwise: int) -> Endpoint:
        if self.endpoint is None:
            raise self.take_error() or os_error(errno.EAGAIN if self.is_connecting else otherwise)
        return self.endpoint

    def recv(self, size: int, *, peek: bool = False) -> bytes:
        """Return at most `size` bytes. Raises `BlockingIOError` if there are none yet."""
        endpoint = self._connected(otherwise=errno.ENOTCONN)
        if self.is_closed or (self._is_read_shut and not endpoint.is_readable):
            return b""
        return endpoint.recv(size, peek=peek)

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Return how many bytes have found room. Raises `BlockingIOError` if none has."""
        if self.is_closed:
            raise os_error(errno.EPIPE)
        return self._connected(otherwise=errno.EPIPE).send(data)

    def delay(self, delay_ns: int) -> None:
        """Let what it sends next arrive later."""
        if self.endpoint is not None:
            self.endpoint.delay(delay_ns)

    # -- closing

    def shutdown(self, *, reading: bool, writing: bool) -> None:
        """End one direction or both. That wakes the threads that wait in them."""
        if self.is_listening:
            if reading:
                self._stop_listening()
        elif self.endpoint is None or self.is_closed:
            raise os_error(errno.ENOTCONN)
        else:
            self._is_read_shut |= reading
            if writing:
                self.endpoint.shutdown()
        self.notify()

    def hand_over(self) -> Connection:
        """Leave it to a transport to close the connection."""
        if self.connection is None or self.is_closed:
            raise os_error(errno.ENOTCONN)
        self._is_handed_over = True
        self.life.resources.pop(self, None)
        self.table.ports.release(self.life.machine, self.own[1], self)
        return self.connection

    @property
    def has_lost_transport(self) -> bool:
        """Whether the transport that took it over has closed it."""
        return self._is_handed_over and self.endpoint is not None and self.endpoint.is_closed

    def _stop_listening(self) -> None:
        self.is_listening = False
        while self.backlog:
            (unaccepted := self.backlog.popleft()).set_option(*LINGER, RESET_ON_CLOSE)
            unaccepted.close()

    def __enter__(self) -> None:
        """Count a blocking call as a user. So, as on Linux, another thread's `close` does not end it."""
        self.users += 1

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Lose a user, and close after the last."""
        self.users -= 1
        if not self.users:
            self.close()

    def close(self) -> None:
        """Close it, however many users it has."""
        if self.is_closed or self._is_handed_over:
            return
        self.is_closed, self.is_connecting = True, False
        self.life.resources.pop(self, None)
        self.table.ports.release(self.life.machine, self.own[1], self)
        self._stop_listening()
        if self.endpoint is not None:
            self.endpoint.close()
        self.notify()
        self.watchers.clear()
