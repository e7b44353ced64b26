"""The cursors of a change feed: a position in each group that a reader has yet to finish."""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterable, Mapping
from functools import lru_cache, reduce
from operator import xor
from typing import NamedTuple
from zlib import crc32

import msgspec

from comity.keyspaces.catalogue import Feed
from comity.placement import Shards
from comity.store.feed.records import FIRST, NO_DIGEST

MARK = b"c"
"""The first character, which names the encoding and keeps a cursor from looking like an option."""
UNFINISHED = b"+"
"""Follows the cursor of an empty reply if a search for a prefix has run out of time."""
MAX_CURSOR_BYTES = 64 << 10
MAX_POSITION = 1 << 62
CHECKSUM_BYTES = 4

Place = tuple[int, int]
"""A position in a group, and its digest."""


class Cursor(NamedTuple):
    """A reader's progress."""

    epoch: int
    """The feed's `Feed.epoch`. It is random, so it also tells keyspaces and clusters apart."""
    positions: dict[int, int]
    """By group ID, the log index up to which the events are consumed, or `FIRST`. Never changed."""
    digests: dict[int, int] = {}  # noqa: RUF012 - never changed
    """The digests of those positions that have one; see `comity.store.feed.records`."""
    lineage: int = 0
    """The `Feed.tokens` of the groups, combined. It stands for the events before their handovers."""

    def encode(self) -> bytes:
        """Return the text that clients see. Without digests and lineage it has only two fields."""
        data = _encode(self if self.digests or self.lineage else (self.epoch, self.positions))
        return MARK + urlsafe_b64encode(_checksum(data) + data).rstrip(b"=")

    @classmethod
    def at(cls, feed: Feed, places: Mapping[int, Place]) -> Cursor:
        """Return the cursor with these places, by group ID."""
        positions = {number: position for number, (position, _) in places.items()}
        digests = {number: digest for number, (_, digest) in places.items() if digest != NO_DIGEST}
        return cls(feed.epoch, positions, digests, _lineage_of(feed, places))

    def places(self) -> dict[int, Place]:
        """Return the place in each group."""
        return {number: (at, self.digests.get(number, NO_DIGEST)) for number, at in self.positions.items()}

    def agrees_with(self, number: int, digest: int) -> bool:
        """Return whether the reader may have consumed the events that a group has up to its position, given
        the group's digest there. A cursor of an earlier format cannot be checked.
        """
        return self.digests.get(number, digest) == digest

    def descends_from(self, feed: Feed) -> bool:
        """Return whether the reader may have come to its groups by the feed's own handovers."""
        return not self.lineage or self.lineage == _lineage_of(feed, self.positions)

    def leads_to(self, feed: Feed, shards: Shards) -> bool:
        """Return whether the feed's handovers lead from the cursor's groups to exactly the current shards."""
        groups = set(self.positions)
        for handover in feed.handovers:
            if groups.issuperset(handover.sources):
                groups = groups.difference(handover.sources).union(handover.targets)
        return groups == set(shards.groups)

    def past_handovers(self, feed: Feed, finished: set[int]) -> Cursor:
        """Return the cursor with the targets of each migration whose sources are all `finished`."""
        if not finished:
            return self
        places = self.places()
        for handover in feed.handovers:
            if finished.issuperset(handover.sources):
                places = {number: at for number, at in places.items() if number not in handover.sources}
                places |= dict.fromkeys(handover.targets, (FIRST, NO_DIGEST))
        return Cursor.at(feed, places)


def _lineage_of(feed: Feed, groups: Iterable[int]) -> int:
    return reduce(xor, (feed.tokens.get(number, 0) for number in groups), 0)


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
    except ValueError, msgspec.MsgspecError:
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
