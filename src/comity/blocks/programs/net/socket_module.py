"""Makes the `socket` module create simulated sockets."""

import errno
import socket
from collections.abc import Callable
from functools import cache
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.net.descriptors import STALE_NUMBER, Descriptor, Descriptors
from comity.blocks.programs.net.endpoints import os_error
from comity.blocks.programs.net.hosts import LOOPBACK
from comity.blocks.programs.net.pipes import Pipe
from comity.blocks.programs.net.ports import Connection
from comity.blocks.programs.net.sockets import RouteProbe, Socket

_NO_BLOCKING = getattr(socket, "SOCK_NONBLOCK", 0)
_TYPE_FLAGS = _NO_BLOCKING | getattr(socket, "SOCK_CLOEXEC", 0)


def _first_timeout_s(kind: int) -> float | None:
    return 0.0 if kind & _NO_BLOCKING else socket.getdefaulttimeout()


@cache
def _simulated(kind: type[socket.socket], base: type[Socket]) -> type[Socket]:
    """Return the class for a simulated socket of `kind`, which may be a program's subclass."""
    if issubclass(kind, Socket):
        return kind
    return base if kind is socket.socket else type(kind.__name__, (kind, base), {})


class _Maker:
    """The substitutes. Each takes the real function first."""

    def __init__(self, table: Descriptors) -> None:
        self._table = table

    def new(self, real: Callable[..., Any], kind: Any, *args: Any, **kwargs: Any) -> Any:
        is_udp = (args[1] if len(args) > 1 else kwargs.get("type")) == socket.SOCK_DGRAM
        return real(_simulated(kind, RouteProbe if is_udp else Socket))

    def init(
        self,
        _real: object,
        made: Socket,
        family: int = -1,
        type: int = -1,  # noqa: A002
        proto: int = -1,
        fileno: int | None = None,
    ) -> None:
        loop, kind = self._table.loop, socket.SOCK_STREAM if type == -1 else type
        timeout_s = _first_timeout_s(kind)
        family = socket.AF_INET if family == -1 else family
        if fileno is not None:
            made.open(descriptor := self._find(fileno), timeout_s, family)
            descriptor.release()  # The object replaces the number as a user.
        elif family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "the simulation has only IPv4 addresses")
        elif family != socket.AF_INET:
            loop.refuse("socket.socket for a Unix socket or another family", "use a host and a port")
        elif kind & ~_TYPE_FLAGS != made.type:
            loop.refuse("socket.socket for UDP or raw packets", "use TCP")
        else:
            made.open(Descriptor(self._table, loop.life), timeout_s)

    def _find(self, number: int) -> Descriptor:
        if 0 <= number < STALE_NUMBER:
            self._table.loop.refuse("socket.socket for a real descriptor", "create the socket during the run")
        if (descriptor := self._table.by_number.get(number)) is None or not descriptor.users:
            raise os_error(errno.EBADF)
        return descriptor

    def pair(
        self,
        _real: object,
        family: int | None = None,
        type: int = socket.SOCK_STREAM,  # noqa: A002
        proto: int = 0,
    ) -> tuple[Socket, ...]:
        table, life, address = self._table, self._table.loop.life, (LOOPBACK, 0)
        if type & ~_TYPE_FLAGS != socket.SOCK_STREAM:
            table.loop.refuse("socket.socketpair for datagrams", "use SOCK_STREAM")
        one, other = (Pipe(table.ports.links, life.machine, life.machine) for _ in range(2))
        ends = Connection(one, other, address, address), Connection(other, one, address, address)
        timeout_s, family = _first_timeout_s(type), family or socket.AF_UNIX
        return tuple(Socket.of(Descriptor(table, life, each), timeout_s, family) for each in ends)

    def dup(self, real: Callable[[int], int], number: int) -> int:
        if number < STALE_NUMBER:
            return real(number)
        self._find(number).users += 1
        return number

    def close(self, real: Callable[[int], None], number: int) -> None:
        if number < STALE_NUMBER:
            real(number)
        else:
            self._find(number).release()


def replace_sockets(substitutes: Substitutes, table: Descriptors) -> None:
    """Replace the functions that create a socket, or take its number."""
    maker = _Maker(table)
    substitutes.replace_inherited(socket.socket, "__new__", maker.new)
    substitutes.replace(socket.socket, "__init__", maker.init)
    substitutes.replace(socket, "socketpair", maker.pair)
    substitutes.replace(socket, "dup", maker.dup)
    substitutes.replace(socket, "close", maker.close)
