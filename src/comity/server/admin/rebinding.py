"""Recognizes DNS rebinding: a page's own domain can be repointed to 127.0.0.1 after the page has loaded."""

import ipaddress
from collections.abc import Collection


def may_be_rebound(host: str, local: str, allowed_hosts: Collection[str]) -> bool:
    """Return True if a request to the IP address `local` is on loopback, yet its Host header may be a public
    domain. `allowed_hosts` are accepted names, as `host_name` returns them.
    """
    return host_name(host) not in allowed_hosts and _is_loopback(local) and not _is_not_a_domain(host)


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.partition("%")[0]).is_loopback
    except ValueError:
        return False


def host_name(host: str) -> str:
    """Return the name in a Host header: in lower case, without the port and without a trailing dot."""
    name, colon, port = host.rpartition(":")
    return (name if colon and port.isdigit() else host).lower().removesuffix(".")


def _is_not_a_domain(host: str) -> bool:
    """Return True if a Host header has an IP address or a local name, so it cannot be a public domain."""
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return "." not in name.removesuffix(".localhost")
    return True
