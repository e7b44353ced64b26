"""Where the IDs of revoked tokens are kept until the tokens have expired: in a mapping or in a store."""

from collections.abc import Callable, MutableMapping
from typing import Any, Protocol

KEY_PREFIX = "revoked-token:"


class _RedisClient(Protocol):
    def execute_command(self, *words: Any) -> object: ...


class _EmbeddedNode(Protocol):
    def execute(self, *words: Any) -> object: ...


Store = _RedisClient | _EmbeddedNode
"""A synchronous Redis client, a `SimulatedClient`, or the result of `comity.open`."""


class InMapping:
    """Maps each ID to the Unix time in milliseconds after which it may be dropped."""

    def __init__(self, mapping: MutableMapping[str, int]) -> None:
        self._mapping = mapping
        self._sweep_at_size = self._sweep_at_ms = 0

    def __contains__(self, token_id: str) -> bool:
        return token_id in self._mapping

    def add(self, token_id: str, until_ms: int, now_ms: int) -> None:
        """Record a revocation. Sweep once the size has doubled, or half of the last sweep's rest is stale."""
        self._mapping[token_id] = until_ms
        if len(self._mapping) < self._sweep_at_size and now_ms <= self._sweep_at_ms:
            return
        kept = []
        for each in list(self._mapping.keys()):  # Other threads or processes may sweep at the same time.
            if (time_ms := self._mapping.get(each, 0)) < now_ms:
                self._mapping.pop(each, None)
            else:
                kept.append(time_ms)
        self._sweep_at_size, self._sweep_at_ms = 2 * len(kept), sorted(kept)[len(kept) // 2] if kept else 0


class InStore:
    """Keeps each ID as a key that expires."""

    def __init__(self, execute: Callable[..., object]) -> None:
        self._execute = execute

    def __contains__(self, token_id: str) -> bool:
        return bool(self._execute("EXISTS", KEY_PREFIX + token_id))

    def add(self, token_id: str, until_ms: int, now_ms: int) -> None:
        """Record a revocation."""
        self._execute("SET", KEY_PREFIX + token_id, "1", "PX", until_ms - now_ms)


def kept_in(place: Any) -> InMapping | InStore:
    """Return the revocations in a mapping or a client. Not every shared mapping is a `MutableMapping`."""
    if not hasattr(type(place), "__aenter__"):
        if all(hasattr(type(place), name) for name in ("items", "pop", "__setitem__")):
            return InMapping(place)
        # A SQL connection has `execute` too. A `SimulatedClient` has no `get`, but knows its cluster.
        for name in ("execute_command", "execute"):
            if hasattr(type(place), name) and (hasattr(type(place), "get") or hasattr(place, "cluster")):
                return InStore(getattr(place, name))
    raise TypeError(
        "revocations must be a mutable mapping, a synchronous Redis client or an embedded node, "
        f"not {type(place).__name__}"
    )
