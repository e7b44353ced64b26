"""The options that both clients take beside those of redis-py."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any


@dataclass(frozen=True)
class Options:
    """Each field is a keyword of `Client` and `AsyncClient`."""

    nodes: Iterable[str] = ()
    """Some nodes, as `host:port`; the client finds the others."""
    balancer: str = "two-choices"
    """How reads are spread, see `comity.placement.balancers`."""
    zone: str = ""
    """Nodes with this label are asked before others."""
    call_s: float = 5.0
    """A call takes no longer, with all its attempts and its wait for a connection."""
    wait_s: float = 5.0
    """A call waits no longer for one of the `max_connections`."""
    level: str = ""
    """What reads promise, "" for as much as their keyspace does."""
    near_cache: int = 0
    """So many answers are kept in this process, of reads that promise less than `linearizable`."""
    near_cache_bytes: int = 64 << 20
    """These answers and their requests take no more memory."""
    retry: Any = None
    """As redis-py has it; a call takes only its number of retries from it."""
    socket_timeout: float | None = None
    """As redis-py has it: an attempt waits no longer for an answer."""

    @classmethod
    def take(cls, given: dict[str, Any]) -> Options:
        """Remove from a client's keywords those that redis-py does not know."""
        shared = {name: given.get(name) for name in ("retry", "socket_timeout")}
        own = {field.name for field in fields(cls)} - shared.keys()
        found: dict[str, Any] = {name: given.pop(name) for name in own & given.keys()} | shared
        nodes = found.get("nodes", ())
        nodes = tuple(nodes.split(",") if isinstance(nodes, str) else nodes)
        if not all(isinstance(node, str) for node in nodes):
            raise ValueError(f"invalid nodes {nodes}; pass each address as a 'host:port' string")
        return cls(**{**found, "nodes": nodes})

    def expect_none(self) -> None:
        """Raise `ValueError` where an option was given that would be ignored."""
        if self != Options(retry=self.retry, socket_timeout=self.socket_timeout):
            raise ValueError(
                "cluster options cannot be combined with connection_pool, a Unix socket or redis-py's cache; "
                "for client-side caching with failover, use near_cache"
            )


def of_url(url: str, parse: Callable[[str], Mapping[str, Any]]) -> dict[str, Any]:
    """The keywords in a URL with any number of nodes. parse: redis-py's function for one node."""
    scheme, _, rest = url.partition("://")
    where = rest.partition("/")[0].partition("?")[0]
    login, at, hosts = where.rpartition("@")
    nodes = hosts.split(",")
    found = dict(parse(f"{scheme}://{login}{at}{nodes[0]}{rest.removeprefix(where)}"))
    found.pop("connection_class", None)
    if scheme == "rediss":
        found["ssl"] = True
    if scheme == "unix":
        found["unix_socket_path"] = found.pop("path")
    if len(nodes) > 1:
        found["nodes"] = nodes
    return found
