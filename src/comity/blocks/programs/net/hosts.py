"""The names and IP addresses of nodes and processes, and the lookups that find them."""

import _socket
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.net.real_lookups import guard
from comity.blocks.programs.process.lives import Machine

LOOPBACK = "127.0.0.1"
OWN_NAMES = ("localhost", LOOPBACK, "::1", "0.0.0.0", "::", "", None)  # noqa: S104
_FIRST_IP = int(IPv4Address("10.0.0.1"))
Host = str | bytes | None


def _text(host: Host) -> str:
    if not isinstance(host, str | bytes | None):
        raise TypeError(f"a host must be a string, not {host!r}")
    return host.decode() if isinstance(host, bytes) else host or ""


def _as_number(host: str) -> int | None:
    try:
        return int(IPv4Address(host)) if host[:1].isdigit() else None
    except ValueError:
        return None


def is_own_name(host: Host) -> bool:
    """Return whether it means the caller's own machine, wherever the caller is."""
    return _text(host) in OWN_NAMES


class Hosts:
    """The machines by name. Their addresses count up from 10.0.0.1, in the order in which they were added."""

    def __init__(self, loop: Loop, names: Iterable[str]) -> None:
        self._loop = loop
        self.machines = {name: Machine(name) for name in names}

    def has_name(self, name: str) -> bool:
        """Return whether a resolver would take it for the name of a machine."""
        return name.lower().removesuffix(".") in [each.lower() for each in list(self.machines)]

    def ip_of(self, machine: Machine) -> str:
        """Return the address of a machine."""
        return str(IPv4Address(_FIRST_IP + list(self.machines).index(machine.name)))

    def find(self, host: Host) -> Machine:
        """Return the machine with a name or an address. Raises `socket.gaierror`."""
        if (name := _text(host)) in OWN_NAMES:
            return self._loop.life.machine
        if name in self.machines:
            return self.machines[name]
        number = _as_number(name)
        for own_number, machine in enumerate(self.machines.values(), _FIRST_IP):
            if own_number == number or machine.name.lower() == name.lower():  # URLs lose their capitals.
                return machine
        known = ", ".join(self.machines)
        raise socket.gaierror(socket.EAI_NONAME, f"the simulation has no host {name!r}, only {known}")

    def resolve(self, host: Host) -> str:
        """Do what `socket.gethostbyname` does."""
        if _as_number(name := _text(host)) is not None and name not in self.machines:
            return name
        return LOOPBACK if name in OWN_NAMES else self.ip_of(self.find(name))

    def describe(self, host: Host) -> tuple[str, list[str], list[str]]:
        """Do what `socket.gethostbyaddr` does."""
        if is_own_name(host):
            return "localhost", [], [LOOPBACK]
        machine = self.find(host)
        return machine.name, [], [self.ip_of(machine)]

    def address_info(
        self,
        host: Host,
        port: str | bytes | int | None,
        family: int = 0,
        type: int = 0,  # noqa: A002
        proto: int = 0,
        flags: int = 0,
    ) -> list[tuple[Any, ...]]:
        """Do what `socket.getaddrinfo` does on a machine without IPv6."""
        if family not in (socket.AF_UNSPEC, socket.AF_INET):
            raise socket.gaierror(socket.EAI_FAMILY, "the simulation has only IPv4 addresses")
        if flags & socket.AI_NUMERICHOST and host is not None and _as_number(_text(host)) is None:
            raise socket.gaierror(socket.EAI_NONAME, f"{host!r} is not an IPv4 address")
        if isinstance(port, str | bytes) and port and not port.isdigit():
            port = socket.getservbyname(_text(port))
        ip = "0.0.0.0" if host is None and flags & socket.AI_PASSIVE else self.resolve(host)  # noqa: S104
        kind = socket.SocketKind(type or socket.SOCK_STREAM)
        proto = proto or (socket.IPPROTO_TCP if kind == socket.SOCK_STREAM else socket.IPPROTO_UDP)
        name = _text(host) if flags & socket.AI_CANONNAME else ""
        return [(socket.AF_INET, kind, proto, name, (ip, int(port or 0)))]

    def name_info(self, address: tuple[Any, ...], flags: int) -> tuple[str, str]:
        """Do what `socket.getnameinfo` does. Ports have no names."""
        return address[0] if flags & socket.NI_NUMERICHOST else self.describe(address[0])[0], str(address[1])

    def replace_lookups(self, substitutes: Substitutes) -> None:
        """Answer the lookups of `socket`."""
        replace = substitutes.replace
        guard(self)
        replace(_socket, "getaddrinfo", lambda _, *args, **kwargs: self.address_info(*args, **kwargs))
        replace(socket, "getnameinfo", lambda _, address, flags: self.name_info(address, flags))
        replace(socket, "gethostname", lambda _: self._loop.life.machine.name)
        replace(socket, "gethostbyname", lambda _, host: self.resolve(host))
        for name in ("gethostbyaddr", "gethostbyname_ex"):
            replace(socket, name, lambda _, host: self.describe(host))
