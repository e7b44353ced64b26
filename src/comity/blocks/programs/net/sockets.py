"""What `socket.socket` returns during a run: Python's timeouts and files on top of a simulated descriptor."""

import errno
import io
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Any, NoReturn, Self

from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.net.descriptors import STALE_NUMBER, Descriptor
from comity.blocks.programs.net.endpoints import os_error
from comity.blocks.programs.net.transports import Address
from comity.units import SECOND_NS

_BUFFER_BYTES = 128 << 10
_DEFAULT_OPTIONS = {
    (socket.SOL_SOCKET, socket.SO_TYPE): socket.SOCK_STREAM,
    (socket.SOL_SOCKET, socket.SO_SNDBUF): _BUFFER_BYTES,
    (socket.SOL_SOCKET, socket.SO_RCVBUF): _BUFFER_BYTES,
}
_blank = socket.SocketType.__new__
"""Makes a socket object without a real descriptor."""


def _wait(descriptor: Descriptor, is_ready: Callable[[], bool], timeout_s: float | None) -> None:
    """Wait as the timeout says. With one of 0, the descriptor's next call raises `BlockingIOError`."""
    if not descriptor.table.loop.threads.wait(is_ready, timeout_s) and timeout_s != 0:
        raise TimeoutError("timed out")


class Socket(socket.socket):
    """A TCP socket. A call that waits blocks its thread in virtual time."""

    _descriptor: Descriptor | None = None
    _is_open = False
    _files = 0
    """Each file of `makefile` keeps the socket usable after `close`."""
    _timeout_s: float | None = None
    _family = socket.AF_INET

    @classmethod
    def of(cls, descriptor: Descriptor, timeout_s: float | None, family: int = socket.AF_INET) -> Self:
        """Return one more user of a descriptor."""
        made = _blank(cls)
        made.open(descriptor, timeout_s, family)
        return made

    def open(self, descriptor: Descriptor, timeout_s: float | None, family: int = socket.AF_INET) -> None:
        """Do the work of the constructor."""
        self._descriptor, self._timeout_s, self._is_open = descriptor, timeout_s, True
        self._family = socket.AddressFamily(family)
        descriptor.users += 1

    @property
    def descriptor(self) -> Descriptor:
        """The operating system's side. Raises `OSError` if the socket is closed."""
        if self._descriptor is None:
            raise os_error(errno.EBADF)
        return self._descriptor

    @property
    def family(self) -> socket.AddressFamily:
        return self._family

    @property
    def type(self) -> socket.SocketKind:
        return socket.SOCK_STREAM

    def fileno(self) -> int:
        if self._descriptor is None or self._descriptor.has_lost_transport:
            return -1
        return self._descriptor.number if self._descriptor.life.loop.is_running() else STALE_NUMBER

    def __repr__(self) -> str:
        if self._descriptor is None:
            return "<simulated socket, closed>"
        peer = f" to {link.peer}" if (link := self._descriptor.connection) else ""
        return f"<simulated socket of {self._descriptor.life.machine.name}, {self._descriptor.own}{peer}>"

    # -- waiting

    def settimeout(self, value: float | None, /) -> None:
        if value is not None and not value >= 0:
            raise ValueError("Timeout value out of range")
        self._timeout_s = None if value is None else float(value)

    def gettimeout(self) -> float | None:
        return self._timeout_s

    timeout = property(gettimeout)

    def setblocking(self, flag: bool, /) -> None:
        self.settimeout(None if flag else 0)

    def getblocking(self) -> bool:
        return self._timeout_s != 0

    def _in_use(self) -> Descriptor:
        """Return the descriptor. The run fails if a thread has taken it from another process."""
        descriptor = self.descriptor
        loop = descriptor.table.loop
        if not descriptor.is_closed and descriptor.life is not loop.life:
            loop.threads.refuse_sharing("a connection", descriptor.life)
        return descriptor

    def _patience_s(self, flags: int) -> float | None:
        if flags & socket.MSG_OOB:
            self.descriptor.table.loop.refuse("MSG_OOB", "send ordinary bytes")
        return 0 if flags & socket.MSG_DONTWAIT and self._timeout_s is None else self._timeout_s

    # -- connections

    def bind(self, address: Any, /) -> None:
        self.descriptor.bind(address)

    def listen(self, _backlog: int = 0, /) -> None:
        self.descriptor.listen()

    def accept(self) -> tuple[Socket, Address]:
        listener = self.descriptor

        def is_ready() -> bool:
            return bool(listener.backlog) or not listener.is_listening

        with listener:
            _wait(listener, is_ready, self._timeout_s)
            accepted = Socket.of(listener.accept(), socket.getdefaulttimeout())
        return accepted, accepted.getpeername()

    def connect(self, address: Any, /) -> None:
        descriptor = self.descriptor
        descriptor.connect(address)
        if self._timeout_s == 0:
            raise os_error(errno.EINPROGRESS)
        _wait(descriptor, lambda: not descriptor.is_connecting, self._timeout_s)
        if descriptor.connection is None and (error := descriptor.take_error()):
            raise error
        if descriptor.is_closed:
            raise os_error(errno.EBADF)

    def connect_ex(self, address: Any, /) -> int:
        try:
            self.connect(address)
        except socket.gaierror:
            raise
        except OSError as error:
            return error.errno or errno.EAGAIN
        return 0

    def getsockname(self) -> Address:
        return self.descriptor.own

    def getpeername(self) -> Address:
        if (connection := self.descriptor.connection) is None:
            raise os_error(errno.ENOTCONN)
        return connection.peer

    # -- reading

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        if bufsize < 0:
            raise ValueError("negative buffersize in recv")
        descriptor, timeout_s, peek = self._in_use(), self._patience_s(flags), bool(flags & socket.MSG_PEEK)
        if not bufsize:
            return b""
        wants_all, data = flags & socket.MSG_WAITALL and timeout_s is None and not peek, b""
        with descriptor:
            while True:
                if not descriptor.is_listening:
                    _wait(descriptor, descriptor.is_readable, timeout_s)
                data += (part := descriptor.recv(bufsize - len(data), peek=peek))
                if not (wants_all and part and len(data) < bufsize):
                    return data

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        with memoryview(buffer) as view, view.cast("B") as target:
            if not 0 <= nbytes <= len(target):
                raise ValueError("buffer too small for requested bytes")
            data = Socket.recv(self, nbytes or len(target), flags)
            target[: len(data)] = data
        return len(data)

    def recvfrom(self, bufsize: int, flags: int = 0, /) -> tuple[bytes, None]:
        return Socket.recv(self, bufsize, flags), None

    def recvfrom_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> tuple[int, None]:
        return Socket.recv_into(self, buffer, nbytes, flags), None

    def recvmsg(
        self, bufsize: int, _ancbufsize: int = 0, flags: int = 0, /
    ) -> tuple[bytes, list[Any], int, None]:
        return Socket.recv(self, bufsize, flags), [], 0, None

    # -- writing

    def _send(self, data: Any, timeout_s: float | None, *, whole: bool) -> int:
        """Send some of the bytes, or all. The timeout is for the whole call."""
        descriptor, sent = self._in_use(), 0
        delay_ns = descriptor.table.loop.threads.give_way(Call.SEND)
        if delay_ns and descriptor.endpoint is not None:
            descriptor.endpoint.delay(delay_ns)
        world = descriptor.life.loop.world
        start_ns, left_s = world.now_ns, timeout_s
        with descriptor, memoryview(data) as view, view.cast("B") as source:
            while True:
                _wait(descriptor, descriptor.is_writable, left_s)
                with source[sent:] as rest:
                    sent += descriptor.send(rest)
                if sent == len(source) or not whole:
                    return sent
                if timeout_s and (left_s := timeout_s - (world.now_ns - start_ns) / SECOND_NS) <= 0:
                    raise TimeoutError("timed out")

    def send(self, data: Any, flags: int = 0, /) -> int:
        timeout_s = self._patience_s(flags)
        return self._send(data, timeout_s, whole=timeout_s is None)

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        self._send(data, self._patience_s(flags), whole=True)

    def sendto(self, data: Any, *flags_and_address: Any) -> int:
        return Socket.send(self, data, *flags_and_address[:-1])

    def sendmsg(
        self, buffers: Iterable[Any], ancdata: Any = (), flags: int = 0, _address: Any = None, /
    ) -> int:
        if ancdata:
            self.descriptor.table.loop.refuse("socket.sendmsg with ancillary data", "send ordinary bytes")
        return Socket.send(self, b"".join(buffers), flags)

    def sendfile(self, file: Any, offset: int = 0, count: int | None = None) -> int:
        if offset:
            file.seek(offset)
        self.sendall(data := file.read(count))
        return len(data)

    # -- options

    def setsockopt(self, level: int, optname: int, value: Any, _length: int = 0, /) -> None:
        self.descriptor.set_option(level, optname, value if isinstance(value, int) else bytes(value or b""))

    def getsockopt(self, level: int, optname: int, buflen: int = 0, /) -> Any:
        descriptor, key = self.descriptor, (level, optname)
        if key == (socket.SOL_SOCKET, socket.SO_ERROR):
            value = error.errno if (error := descriptor.take_error()) else 0
        elif key == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            value = descriptor.is_listening
        else:
            value = descriptor.options.get(key, _DEFAULT_OPTIONS.get(key, 0))
        data = value if isinstance(value, bytes) else struct.pack("i", value)
        return data[:buflen] if buflen else struct.unpack_from("i", data)[0]

    def get_inheritable(self) -> bool:
        return False

    def set_inheritable(self, inheritable: bool) -> None:
        """Do nothing, because a simulated process has no children."""

    # -- files and closing

    def makefile(self, mode: str = "r", buffering: int | None = None, **text: Any) -> Any:
        if not set(mode) <= set("rwb"):
            raise ValueError(f"invalid mode {mode!r} (only r, w, b allowed)")
        if buffering == 0 and "b" not in mode:
            raise ValueError("unbuffered streams must be binary")
        raw = _File(self, reads="r" in mode or "w" not in mode, writes="w" in mode)
        self._files += 1
        if buffering == 0:
            return raw
        size = buffering if buffering and buffering > 0 else io.DEFAULT_BUFFER_SIZE
        file: Any
        if raw.readable() and raw.writable():
            file = io.BufferedRWPair(raw, raw, size)
        else:
            file = io.BufferedReader(raw, size) if raw.readable() else io.BufferedWriter(raw, size)
        return file if "b" in mode else io.TextIOWrapper(file, **text)

    def dup(self) -> Self:
        return self.of(self.descriptor, self._timeout_s, self._family)

    def detach(self) -> int:
        number, self._descriptor = self.fileno(), None  # The number counts as a user.
        return number

    def shutdown(self, how: int, /) -> None:
        self.descriptor.shutdown(reading=how != socket.SHUT_WR, writing=how != socket.SHUT_RD)

    def release_file(self) -> None:
        """Note that a file of `makefile` has closed."""
        self._files -= 1
        if not self._is_open:
            Socket.close(self)

    def close(self) -> None:
        self._is_open = False
        if self._descriptor is not None and not self._files:
            descriptor, self._descriptor = self._descriptor, None
            descriptor.release()

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        Socket.close(self)


class _File(io.RawIOBase):
    """The unbuffered file of a socket."""

    def __init__(self, source: Socket, *, reads: bool, writes: bool) -> None:
        self._socket, self._reads, self._writes = source, reads, writes
        self._has_timed_out = False

    def readable(self) -> bool:
        return self._reads

    def writable(self) -> bool:
        return self._writes

    def fileno(self) -> int:
        return self._socket.fileno()

    def _check(self, is_allowed: bool) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if not is_allowed:
            raise io.UnsupportedOperation("the mode of the socket's file does not allow this")

    def readinto(self, buffer: Any, /) -> int | None:
        self._check(self._reads)
        if self._has_timed_out:
            raise OSError("cannot read from timed out object")
        try:
            return self._socket.recv_into(buffer)
        except TimeoutError:
            self._has_timed_out = True
            raise
        except BlockingIOError:
            return None

    def write(self, data: Any, /) -> int | None:
        self._check(self._writes)
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return None

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._socket.release_file()


class RouteProbe(Socket):
    """A UDP socket. It only tells a program its own address after `connect`, as Flask's server asks."""

    @property
    def type(self) -> socket.SocketKind:
        return socket.SOCK_DGRAM

    def connect(self, _address: Any, /) -> None:
        self.descriptor.bind(("", 0))

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        self.descriptor.table.loop.refuse("UDP", "use TCP")

    bind = listen = send = sendall = sendto = sendmsg = _refuse
    recv = recv_into = recvfrom = recvfrom_into = recvmsg = _refuse
