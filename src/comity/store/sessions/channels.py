"""Accounts for the rows of a session table that are channels of `tickets`, which have room of their own."""

from collections import OrderedDict
from collections.abc import Iterable
from operator import attrgetter

from comity.store.sessions.receipts import DIGEST_BYTES, Receipt

TICKET_PROTOCOL = 0
"""The `Receipt.protocol` that tells a ticket from a client's request."""
SMALL_CHANNEL_BYTES = 1024
"""Channels with at most this many bytes of replies are limited only in number. Part of cluster format 11."""
MIN_KEPT_MINUTES = 5
"""After this time a ticket's replies are no longer awaited, and can be evicted. Part of format 11."""
PROGRESS_BYTES = 3
"""The length of the number that precedes the time in a ticket's `Receipt.digest`."""
_MINUTE_MS = 60_000
_age = attrgetter("sequence", "digest")


def newest_ticket(receipts: Iterable[Receipt]) -> Receipt | None:
    """Return the current state of a channel. A migration may have copied several."""
    return max(receipts, key=_age, default=None)


def stamp_of(now_ms: int) -> bytes:
    """Encode the time for a ticket's receipt."""
    return (now_ms // _MINUTE_MS).to_bytes(DIGEST_BYTES - PROGRESS_BYTES, "big")


def may_be_awaited(receipts: Iterable[Receipt], now_ms: int) -> bool:
    """Return whether a channel has replies that its node may still ask for."""
    newest = newest_ticket(receipts)
    if newest is None or newest.reply is None:
        return False
    age_minutes = now_ms // _MINUTE_MS - int.from_bytes(newest.digest[PROGRESS_BYTES:], "big")
    return abs(age_minutes) <= MIN_KEPT_MINUTES  # The age is negative after a rewind of the log's clock.


def _proxy_of(channel: bytes) -> bytes:
    return channel.rpartition(b":")[0]


class Channels:
    """The sizes of one group's channels. They are derived from the rows, and not stored."""

    def __init__(self) -> None:
        self.sizes: OrderedDict[bytes, int] = OrderedDict()
        """The bytes of replies in each channel, least recently used first."""
        self.large: OrderedDict[bytes, int] = OrderedDict()
        """The same for the channels over `SMALL_CHANNEL_BYTES`."""
        self.reply_bytes = 0
        self._large_bytes_by_proxy: dict[bytes, int] = {}

    def add(self, channel: bytes, size: int) -> None:
        """Count a channel that is not counted at present."""
        self.sizes[channel] = size
        self.reply_bytes += size
        if size > SMALL_CHANNEL_BYTES:
            self._large_bytes_by_proxy[_proxy_of(channel)] = self.bytes_beside(channel) + size
            self.large[channel] = size

    def discard(self, channel: bytes) -> None:
        """Stop counting a row, if it is a channel."""
        self.reply_bytes -= self.sizes.pop(channel, 0)
        if size := self.large.pop(channel, 0):
            proxy = _proxy_of(channel)
            if left := self._large_bytes_by_proxy.pop(proxy) - size:
                self._large_bytes_by_proxy[proxy] = left

    def bytes_beside(self, channel: bytes) -> int:
        """Return the size of the other large channels of the same proxy."""
        if not self.large:
            return 0
        return self._large_bytes_by_proxy.get(_proxy_of(channel), 0) - self.large.get(channel, 0)
