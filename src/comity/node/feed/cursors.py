"""The cursors of a change feed: a position in each group that a reader has yet to finish."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from functools import lru_cache
from typing import NamedTuple
from zlib import crc32

import msgspec

from comity.keyspaces.catalogue import Feed
from comity.placement import Shards
from comity.store.feed.records import FIRST

MARK = b"c"
"""The first character, which names the encoding and keeps a cursor from looking like an option."""
UNFINISHED = b"+"
"""Follows the cursor of an empty reply if a search for a prefix has run out of time."""
MAX_CURSOR_BYTES = 64 << 10
MAX_POSITION = 1 << 62
CHECKSUM_BYTES = 4


class Cursor(NamedTuple):
    """A reader's progress."""

    epoch: int
    """The feed's `Feed.epoch`. It is random, so it also tells keyspaces and clusters apart."""
    positions: dict[int, int]
    """By group ID, the log index up to which the events are consumed, or `FIRST`. Never changed."""

    def encode(self) -> bytes:
        """Return the text that clients see."""
        data = _encode(self)
        return MARK + urlsafe_b64encode(_checksum(data) + data).rstrip(b"=")

    def leads_to(self, feed: Feed, shards: Shards) -> bool:
        """Return whether the feed's handovers lead from the cursor's groups to exactly the current shards."""
        groups = set(self.positions)
        for handover in feed.handovers:
            if groups.issuperset(handover.sources):
                groups = groups.difference(handover.sources).union(handover.targets)
        return groups == set(shards.groups)

    def past_handovers(self, feed: Feed, finished: set[int]) -> Cursor:
        """Return the cursor with the targets of each migration whose sources are all `finished`."""
        positions = dict(self.positions)
        for handover in feed.handovers:
            if finished.issuperset(handover.sources):
                positions = {number: at for number, at in positions.items() if number not in handover.sources}
                positions |= dict.fromkeys(handover.targets, FIRST)
        return Cursor(self.epoch, positions)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Cursor).decode


def _checksum(data: bytes) -> bytes:
    return crc32(data).to_bytes(CHECKSUM_BYTES, "big")


@lru_cache(maxsize=16)  # Readers that keep up all send the same cursor.
def parse_cursor(text: bytes) -> Cursor | None:
    """Return the cursor that `Cursor.encode` has turned into `text`, or None if there is none."""
    if text[:1] != MARK:
        return None
    text = text.removesuffix(UNFINISHED)
    try:
        data = b64decode(text[1:] + b"=" * (-len(text[1:]) % 4), b"-_", validate=True)
        cursor = _decode(data[CHECKSUM_BYTES:])
    except (ValueError, msgspec.MsgspecError):
        return None
    is_intact = data[:CHECKSUM_BYTES] == _checksum(data[CHECKSUM_BYTES:])
    is_valid = all(at == FIRST or 0 <= at < MAX_POSITION for at in cursor.positions.values())
    return cursor if is_intact and is_valid else None


def oldest_groups(feed: Feed, shards: Shards) -> list[int]:
    """Return the groups with which the feed's retained history begins."""
    groups = list(shards.groups)
    for handover in reversed(feed.handovers):
        groups = [*handover.sources, *(number for number in groups if number not in handover.targets)]
    return groups
