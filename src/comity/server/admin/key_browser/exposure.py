"""Decides whether an HTTP request may read keys and values at all.

ACLs are not enough, because operators also protect data by who can reach the Redis port. The admin port may
listen on more addresses or sit behind a proxy, and any web page can make a browser send requests to it.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from comity.server.admin.http import Request

AUTO, ON, OFF = "auto", "on", "off"
"""The values of the setting `key_browser`."""
PROXY_HEADERS = frozenset({"forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip"})
_OVERRIDE = 'or set key_browser = "on"'

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True)
class Exposure:
    """The rules of one node. The default allows nothing."""

    mode: str = OFF
    redis_addresses: Collection[Address] = ()
    """The addresses on which the Redis port listens. An unspecified address stands for its whole family."""

    def refusal(self, request: Request, *, anonymous: bool, allowed_hosts: Collection[str] = ()) -> str:
        """Return why a request may not read data, or "" if the user's ACL decides.

        `anonymous` is True if the user needs no password. `allowed_hosts` are the names in `admin_hosts`.
        """
        if self.mode == OFF:
            return "the setting key_browser is off on this node"
        host = _host_of(request)
        named = _parse_address(host)
        names_loopback = host == "localhost" or (named is not None and named.is_loopback)
        # A page that rebinds its own domain to this node has no password, and cannot choose another Host.
        if anonymous and not (names_loopback or named is not None or host in allowed_hosts):
            return "without a password, address this node as localhost or by its IP address"
        if self.mode == ON:
            return ""
        local, remote = _parse_address(request.local), _parse_address(request.remote)
        on_loopback = local is not None and local.is_loopback and remote is not None and remote.is_loopback
        if not PROXY_HEADERS.isdisjoint(request.headers) or (on_loopback and not names_loopback):
            return f"a proxy's clients may have no access to the Redis port; connect directly, {_OVERRIDE}"
        if on_loopback:
            return ""  # A process on this machine can reach the Redis port at any of its addresses.
        if local is None or not self._redis_listens_on(local):
            return (
                f"the Redis port does not listen on {request.local}; connect from the node's machine, "
                f"{_OVERRIDE}"
            )
        if anonymous:
            return f"reading data from another machine requires a user with a password; log in, {_OVERRIDE}"
        return ""

    def _redis_listens_on(self, local: Address) -> bool:
        return any(
            each == local or (each.is_unspecified and each.version == local.version)
            for each in self.redis_addresses
        )


def listening_addresses(sockets: Iterable[socket.socket]) -> list[Address]:
    """Return the IP addresses on which TCP sockets accept connections."""
    found: list[Address] = []
    for each in sockets:
        if (address := _parse_address(each.getsockname()[0])) is None:
            continue
        found.append(address)
        any_ipv6 = address.version == 6 and address.is_unspecified
        if any_ipv6 and not each.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
            found.append(ipaddress.IPv4Address(0))
    return found


def _host_of(request: Request) -> str:
    """Return the name or address in the Host header, in lower case."""
    host = request.headers.get("host", "").lower()
    name, colon, port = host.rpartition(":")
    return (name if colon and port.isdigit() else host).removesuffix(".")


def _parse_address(text: str) -> Address | None:
    try:
        address = ipaddress.ip_address(text.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address
