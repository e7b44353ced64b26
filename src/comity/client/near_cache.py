"""What a client has read lately, for as long as the server does not say that it has changed.

All of it was read over one connection, on which the node tells of changes before it answers from a newer
state. So the cache is a state of that node. Once the client has written, or has read elsewhere, it may know a
newer one. Then the next read of each group goes to the node with the session's tokens: the node catches up,
tells what has changed, and the other answers of that group can be used again.

Only the call that holds the connection changes the cache; any thread may look into it.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, NamedTuple

from comity.client.commands import Request, Words
from comity.client.options import Options
from comity.client.sessions import Session
from comity.client.topology import LINEARIZABLE, ClusterTopology
from comity.elapsed import elapsed_s

KEPT = frozenset(
    {"BITCOUNT", "EXISTS", "GET", "GETBIT", "GETRANGE", "HEXISTS", "HGET", "HLEN", "HSTRLEN"}
    | {"LINDEX", "LLEN", "SCARD", "SISMEMBER", "STRLEN", "TYPE", "ZCARD"}
)
"""Commands whose answer is one value, which the application cannot change."""
PLAIN = frozenset({str, bytes, int})
"""Words of these types are equal only where they are sent alike; 1 and 1.0 are not."""
LISTEN_S = 0.001
"""So long answers are given without a look at the socket."""
SILENCE_S = 1.0
"""So long answers are given without a word from the node, which may be cut off."""
MISSING = object()


class _Kept(NamedTuple):
    answer: Any
    key: bytes
    group: int | None
    size: int


class NearCache:
    """So many answers and bytes at the most; the oldest go first. encoder: that of the connection."""

    def __init__(self, options: Options, members: ClusterTopology, session: Session, encoder: Any) -> None:
        self.hits = self.misses = 0
        self.size = 0
        """The bytes of all requests and answers."""
        self._options, self._members, self._session, self._encoder = options, members, session, encoder
        self._kept: OrderedDict[Words, _Kept] = OrderedDict()
        self._requests: dict[bytes, set[Words]] = {}
        """By key, what was read of it."""
        self._versions: dict[int | None, int] = {}
        """By group, the version of the session that the node has caught up with."""
        self._layout = members.layout
        self._heard_s = self._until_s = 0.0
        self._arriving: bytes | None = None
        """The key of the answer that has just come, unless it has changed since."""

    def __len__(self) -> int:
        return len(self._kept)

    def takes(self, request: Request) -> bool:
        """Whether the answer to a request may be kept."""
        if request.words[0] not in KEPT or len(request.keys) != 1 or self._members.outdated:
            return False
        keyspace, key = self._members.keyspace_of(request.keys[0]), request.keys[0]
        if not keyspace.logged or (self._options.level or keyspace.level) == LINEARIZABLE:
            return False
        try:
            recognised = self._encoder.encode(self._encoder.decode(key)) == key  # News of it are decoded.
        except UnicodeError:
            return False
        return recognised and PLAIN.issuperset(map(type, request.words))

    def look(self, words: Words) -> Any:
        """The answer, `MISSING` where the connection is needed to tell."""
        version = self._session.version
        kept = self._kept.get(words)
        if kept is None or self._versions.get(kept.group) != version or elapsed_s() > self._until_s:
            return MISSING
        if self._kept.get(words) is not kept:
            return MISSING  # Another thread has had the node catch up, between the two looks above.
        self.hits += 1
        return kept.answer

    # -- for the call that holds the connection

    def no_news(self) -> None:
        """Nothing waits to be read."""
        if self._layout != self._members.layout:
            self.forget()
        self._until_s = min(elapsed_s() + LISTEN_S, self._heard_s + SILENCE_S)

    def arrived(self, request: Request) -> None:
        """The answer has been read: news from now on are newer than it."""
        self._arriving = request.keys[0]

    def keep(self, request: Request, answer: Any, version: int) -> None:
        """The node has answered, after it had caught up with this version of the session."""
        self.misses += 1
        self._heard_s = elapsed_s()
        self.no_news()
        self._versions[request.group] = version
        words, key = request.words, request.keys[0]
        size = sys.getsizeof(answer) + sum(map(sys.getsizeof, words))
        self._remove(words)
        if self._arriving != key or size > self._options.near_cache_bytes or not self.takes(request):
            return
        self._kept[words] = _Kept(answer, key, request.group, size)
        self._requests.setdefault(key, set()).add(words)
        self.size += size
        while len(self._kept) > self._options.near_cache or self.size > self._options.near_cache_bytes:
            self._remove(next(iter(self._kept)))

    def changed(self, keys: Iterable[str | bytes] | None) -> None:
        """These keys have changed; for None anything may have, also the level of a keyspace."""
        if keys is None:
            self.forget()
            self._members.hint()
            return
        for key in map(self._encoder.encode, keys):
            if key == self._arriving:
                self._arriving = None
            for words in list(self._requests.get(key, ())):
                self._remove(words)

    def forget(self) -> None:
        """Nothing is known any more."""
        self._kept, self._requests, self._versions = OrderedDict(), {}, {}
        self.size, self._arriving, self._layout = 0, None, self._members.layout

    def _remove(self, words: Words) -> None:
        kept = self._kept.pop(words, None)
        if kept is not None:
            self.size -= kept.size
            self._requests[kept.key].remove(words)
            if not self._requests[kept.key]:
                del self._requests[kept.key]
