"""Joins and splits network addresses.

An address is HOST:PORT, with brackets around an IPv6 host, as in `[::1]:7001`. A host on its own has no
brackets, which is how sockets, certificates and the host fields of Redis replies need it.
"""

import ipaddress

WILDCARD_HOSTS = frozenset({"", "0.0.0.0", "::"})  # noqa: S104
"""The hosts that a server can listen on, but that a client cannot connect to."""


def bracketed(host: str) -> str:
    """Return a host as it is written before a port or in a URL."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def join_address(host: str, port: int | str) -> str:
    """Return HOST:PORT. The host may already have its brackets."""
    return f"{bracketed(host)}:{port}"


def address_of_pair(value: object) -> str | None:
    """Return HOST:PORT for a tuple `(host, port)`, and None for anything else."""
    match value:
        case tuple((str(host), port)) if type(port) is int and 0 <= port < 65536:
            return join_address(host, port)
    return None


def host_in(address: str) -> str:
    """Return the host of HOST:PORT, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def is_wildcard(address: str) -> bool:
    """Return True if HOST:PORT can be listened on, but names no machine."""
    return ":" in address and host_in(address) in WILDCARD_HOSTS


def replace_wildcard(address: str, host: str) -> str:
    """Return HOST:PORT with `host` in place of a wildcard host."""
    return join_address(host, address.rpartition(":")[2]) if host and is_wildcard(address) else address


def with_brackets(address: str) -> str:
    """Return HOST:PORT with brackets around an IPv6 host. Redis Cluster writes it without them."""
    host, colon, port = address.rpartition(":")
    return join_address(host, port) if colon else address


def is_loopback(host: str) -> bool:
    """Return True if a host is `localhost` or a loopback IP address."""
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return host == "localhost"


def host_error(host: str) -> str:
    """Return why the part of an address before the port is a malformed IPv6 host, or "" if it is not one.

    This catches an IPv6 address without a port, whose last group would otherwise be taken for the port.
    """
    if not set(host) & set(":[]"):
        return ""
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    try:
        if ":" in bare or set(bare) & set("[]"):
            ipaddress.IPv6Address(bare)
    except ValueError:
        return "; write an IPv6 address in brackets, as in [::1]:7001"
    return ""
