"""The options that both clients accept in addition to those of redis-py."""

from collections.abc import Iterable
from dataclasses import dataclass, fields
from decimal import Decimal
from typing import Any

from redis.utils import str_if_bytes

from comity.parsing.fields import parse_field
from comity.parsing.python_arguments import reject_weights
from comity.parsing.scalars import InvalidValueError

_NUMBER_TYPES = {"call_s": float, "wait_s": float, "near_cache": int, "near_cache_bytes": int}
"""The numeric options. They may be given as text, as they are in a URL."""


@dataclass(frozen=True)
class Options:
    """The cluster options of a client. Each field is a keyword argument of `Client` and `AsyncClient`."""

    nodes: Iterable[str] = ()
    """Seed addresses, as `host:port`. The client discovers the other nodes."""
    balancer: str = "two-choices"
    """The name of the policy that spreads reads over replicas; see `comity.placement.balancers`."""
    zone: str = ""
    """Nodes with this zone label are preferred."""
    call_s: float = 5.0
    """The deadline for one call in seconds, including all retries and the wait for a connection. The
    time in which a pipeline makes progress does not count.
    """
    wait_s: float = 5.0
    """The longest wait for a free pooled connection, in seconds."""
    level: str = ""
    """The consistency level of reads; "" for the keyspace's default."""
    near_cache: int = 0
    """The maximum number of replies in the near cache. Linearizable reads are never cached."""
    near_cache_bytes: int = 64 << 20
    """The memory limit of the near cache."""
    spread_by: int | str | None = None
    """The number or name of this machine, whose commands then all go to one node instead of the leaders."""
    retry: Any = None
    """redis-py's `Retry` object. Only its number of retries is used."""
    socket_timeout: float | None = None
    """redis-py's option of this name: the longest wait for a reply within one attempt."""

    @classmethod
    def extract(cls, given: dict[str, Any]) -> Options:
        """Build the options from a client's keywords, removing those that redis-py does not accept."""
        shared = {name: given.get(name) for name in ("retry", "socket_timeout")}
        own = {field.name for field in fields(cls)} - shared.keys()
        found: dict[str, Any] = {name: given.pop(name) for name in own & given.keys()} | shared
        for name in found.keys() & _NUMBER_TYPES.keys():
            found[name] = _parse_number(name, found[name])
        if found.get("level"):
            _check_level(found["level"])
        found["spread_by"] = _parse_machine(found.get("spread_by"))
        return cls(**{**found, "nodes": _parse_nodes(found.get("nodes") or ())})

    def require_defaults(self) -> None:
        """Raise `ValueError` if any cluster option is set, because it would be ignored."""
        if self != Options(retry=self.retry, socket_timeout=self.socket_timeout):
            raise ValueError(
                "cluster options cannot be combined with connection_pool, a Unix socket or redis-py's cache; "
                "for client-side caching with failover, use near_cache"
            )


def _parse_nodes(given: Any) -> tuple[str, ...]:
    reject_weights("nodes", given)
    listed = given.split(",") if isinstance(given, str) else given
    nodes = tuple(listed) if isinstance(listed, Iterable) else (listed,)
    if any("://" in str(node) for node in nodes):  # It may contain a password, so the error omits it.
        raise ValueError(
            "nodes must be 'host:port' strings; for a URL, use from_url('redis://one:7001,two:7001')"
        )
    if not all(isinstance(node, str) for node in nodes):
        raise ValueError(f"invalid nodes {nodes}; pass each address as a 'host:port' string")
    return tuple(node.strip() for node in nodes if node.strip())


def _parse_machine(given: Any) -> int | str | None:
    if isinstance(given, str):
        if given.isdecimal():
            return int(given)
        if given.lower() not in ("true", "false", "yes", "no"):  # All machines would share that name.
            return given or None
    elif given is None or type(given) is int:
        return given
    raise ValueError(
        f"invalid spread_by {given!r}; pass this machine's number or name, such as 2 or socket.gethostname()"
    )


def _check_level(level: Any) -> None:
    from comity.keyspaces.options import LEVELS  # Imported late, because most clients set no level.

    if str(str_if_bytes(level)).lower() not in (*LEVELS, "default"):
        raise ValueError(f"unknown level {level!r}; use one of: {', '.join(LEVELS)}")


def _parse_number(name: str, value: Any) -> Any:
    if isinstance(value, Decimal):
        return _NUMBER_TYPES[name](value)
    try:
        value = parse_field(name, _NUMBER_TYPES[name], value)
        if isinstance(value, str) and not value.isdecimal():
            raise InvalidValueError(value, "a whole number such as 1000")
    except InvalidValueError as error:
        raise ValueError(error.about(name)) from None
    return int(value) if isinstance(value, str) else value
