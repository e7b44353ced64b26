"""Pairs the requests and the replies that pass over one client connection."""

from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import hiredis

from comity.formats import resp

_UNPAIRED = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE", b"MONITOR"})
"""After these, a node sends more than one reply for each request."""
_BLOCKING = frozenset(
    b"BLPOP BRPOP BLMOVE BLMPOP BRPOPLPUSH BZPOPMIN BZPOPMAX BZMPOP WAIT WAITAOF COMITY.BACKUP".split()
) | {b"BLOCK"}
"""A request with one of these words may wait for as long as it likes."""
_ON_EVERY_NODE = (b"ACL", b"CLIENT", b"COMITY.", b"CONFIG", b"FT.", b"FUNCTION", b"PUBSUB", b"SCRIPT")


class Request(NamedTuple):
    """A command, and when it was sent."""

    words: list[bytes]
    sent_ns: int

    @property
    def name(self) -> bytes:
        """The command's name, or that of the one which CLIENT ONCE wraps."""
        words = self.words
        return words[4 if len(words) > 4 and words[1].upper() == b"ONCE" else 0].upper()

    @property
    def may_need_every_node(self) -> bool:
        return self.name.startswith(_ON_EVERY_NODE) or self.name.endswith(b"PUBLISH")

    @property
    def may_block(self) -> bool:
        return not _BLOCKING.isdisjoint(word.upper() for word in self.words)


class Conversation:
    """The requests of a connection that have no reply yet."""

    def __init__(self, node: int) -> None:
        self.node = node
        self.waiting: deque[Request] = deque()
        self.is_paired = True
        """False once the replies cannot be matched with the requests."""
        self.answered_ns = 0
        """The time of the latest reply. Until then, the next request of a pipeline had to wait."""
        self._is_inline: bool | None = None
        self._requests, self._replies = hiredis.Reader(), hiredis.Reader()

    def on_sent(self, data: bytes, now_ns: int) -> None:
        """Note the requests that `data` completes."""
        if self._is_inline is None:
            self._is_inline = not data.startswith(b"*")
        if self._is_inline:
            data = b"".join(resp.array(list(map(resp.bulk, line.split()))) for line in data.splitlines())
        self._requests.feed(data)
        while words := self._requests.gets():
            name = words[0].upper()
            if name in _UNPAIRED or (name == b"CLIENT" and b"".join(words[1:2]).upper() == b"REPLY"):
                self.is_paired = False
                self.waiting.clear()
            if self.is_paired:
                self.waiting.append(Request(words, now_ns))

    def on_received(self, data: bytes) -> Iterator[tuple[Request | None, Any]]:
        """Yield each reply that `data` completes, after its request if that is known."""
        self._replies.feed(data)
        while (reply := self._replies.gets()) is not False:
            if not isinstance(reply, hiredis.PushNotification):
                yield self.waiting.popleft() if self.waiting else None, reply
