"""The near cache: a client-side cache of read replies, invalidated by the server through CLIENT TRACKING.

All entries are read over one connection, on which the node sends invalidations before any reply from a newer
state. The cache therefore reflects one state of that node. After a write, or a read on another connection,
the client may know a newer state. The next read from each replication group then goes to the node with the
session tokens: the node catches up and sends its invalidations, and the group's remaining entries become
usable again.

Only the call that holds the connection modifies the cache. Any thread may read it.
"""

import sys
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, NamedTuple

from comity.client.commands import CommandArgs, Request
from comity.client.options import Options
from comity.client.sessions import Session
from comity.client.topology import LINEARIZABLE, ClusterTopology
from comity.system.elapsed import elapsed_s

CACHEABLE_COMMANDS = frozenset(
    {"BITCOUNT", "EXISTS", "GET", "GETBIT", "GETRANGE", "HEXISTS", "HGET", "HLEN", "HSTRLEN"}
    | {"LINDEX", "LLEN", "SCARD", "SISMEMBER", "STRLEN", "TYPE", "ZCARD"}
)
"""Commands whose reply is a single immutable value."""
CACHEABLE_ARGUMENT_TYPES = frozenset({str, bytes, int})
"""Argument types that compare equal only if they encode identically; 1 and 1.0 do not."""
POLL_INTERVAL_S = 0.001
"""How long the cache serves hits without polling the socket for invalidations."""
MAX_SILENCE_S = 1.0
"""How long the cache serves hits without a reply from the node, which may be partitioned."""
MISSING = object()
"""The result of `NearCache.lookup` for a miss. None cannot serve, because it is a valid reply."""


class _Entry(NamedTuple):
    answer: Any
    key: bytes
    group: int | None
    size: int


class NearCache:
    """A cache of read replies, limited in entries and bytes, that evicts the oldest entry first."""

    def __init__(self, options: Options, members: ClusterTopology, session: Session, encoder: Any) -> None:
        self.hits = self.misses = 0
        self.size = 0
        """The memory that the cached requests and replies use, in bytes."""
        self._options, self._members, self._session, self._encoder = options, members, session, encoder
        self._entries: OrderedDict[CommandArgs, _Entry] = OrderedDict()
        self._commands_by_key: dict[bytes, set[CommandArgs]] = {}
        """For each Redis key, the cached commands that read it."""
        self._session_version_by_group: dict[int | None, int] = {}
        """For each replication group, the `Session.version` that the node is known to have caught up with."""
        self._layout_version = members.layout_version
        self._last_reply_s = self._fresh_until_s = 0.0
        """The time of the node's last reply, and the time until which hits need no poll of the socket."""
        self._arriving_key: bytes | None = None
        """The key of the reply that was just read; None if it has been invalidated since."""

    def __len__(self) -> int:
        return len(self._entries)

    def is_cacheable(self, request: Request) -> bool:
        """Return True if the reply to this request may be cached."""
        if request.args[0] not in CACHEABLE_COMMANDS or len(request.keys) != 1 or self._members.outdated:
            return False
        keyspace, key = self._members.keyspace_of(request.keys[0]), request.keys[0]
        if not keyspace.logged or (self._options.level or keyspace.level) == LINEARIZABLE:
            return False
        try:
            # Invalidation messages are decoded, so the key must survive a round trip.
            recognised = self._encoder.encode(self._encoder.decode(key)) == key
        except UnicodeError:
            return False
        return recognised and CACHEABLE_ARGUMENT_TYPES.issuperset(map(type, request.args))

    def lookup(self, args: CommandArgs) -> Any:
        """Return the cached reply to a command, or `MISSING` if there is none or it may be stale and the node
        must be consulted first.
        """
        version = self._session.version
        kept = self._entries.get(args)
        if (
            kept is None
            or self._session_version_by_group.get(kept.group) != version
            or elapsed_s() > self._fresh_until_s
        ):
            return MISSING
        if self._entries.get(args) is not kept:
            return MISSING  # Another thread made the node catch up between the two checks above.
        self.hits += 1
        return kept.answer

    # -- for the call that holds the connection

    def mark_fresh(self) -> None:
        """Record that no invalidations are pending, so that hits can be served briefly without polling."""
        if self._layout_version != self._members.layout_version:
            self.clear()
        self._fresh_until_s = min(elapsed_s() + POLL_INTERVAL_S, self._last_reply_s + MAX_SILENCE_S)

    def on_reply(self, request: Request) -> None:
        """Note the key of a reply that was just read, so that `store` skips it if it is invalidated first."""
        self._arriving_key = request.keys[0]

    def store(self, request: Request, answer: Any, version: int) -> None:
        """Cache a reply, unless it is too large or already invalid.

        `version` is the `Session.version` that the node had caught up with when it replied.
        """
        self.misses += 1
        self._last_reply_s = elapsed_s()
        self.mark_fresh()
        self._session_version_by_group[request.group] = version
        args, key = request.args, request.keys[0]
        size = sys.getsizeof(answer) + sum(map(sys.getsizeof, args))
        self._remove(args)
        if (
            self._arriving_key != key
            or size > self._options.near_cache_bytes
            or not self.is_cacheable(request)
        ):
            return
        self._entries[args] = _Entry(answer, key, request.group, size)
        self._commands_by_key.setdefault(key, set()).add(args)
        self.size += size
        while len(self._entries) > self._options.near_cache or self.size > self._options.near_cache_bytes:
            self._remove(next(iter(self._entries)))

    def invalidate(self, keys: Iterable[str | bytes] | None) -> None:
        """Remove the cached replies for these keys. None clears the cache and requests a topology refresh,
        because a keyspace's definition may have changed too.
        """
        if keys is None:
            self.clear()
            self._members.mark_outdated()
            return
        for key in map(self._encoder.encode, keys):
            if key == self._arriving_key:
                self._arriving_key = None
            for args in list(self._commands_by_key.get(key, ())):
                self._remove(args)

    def clear(self) -> None:
        self._entries, self._commands_by_key, self._session_version_by_group = OrderedDict(), {}, {}
        self.size, self._arriving_key, self._layout_version = 0, None, self._members.layout_version

    def _remove(self, args: CommandArgs) -> None:
        kept = self._entries.pop(args, None)
        if kept is not None:
            self.size -= kept.size
            self._commands_by_key[kept.key].remove(args)
            if not self._commands_by_key[kept.key]:
                del self._commands_by_key[kept.key]
