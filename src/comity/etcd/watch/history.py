"""Reads the map's changes in pages of whole revisions, and encodes each event once."""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Hashable
from typing import Any, NamedTuple

from aetcd.rpc import kv_pb2
from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.ranges import fill_key_value
from comity.etcd.watch.index import UNBOUNDED, RangeIndex
from comity.etcd.wire.calls import CallError, Code

RETRY_S = 0.1
BLOCK_MS = 200
"""A waiting read ends this soon, because the start of a large deletion does not wake it."""
OLD_WORDS_S = 5.0
"""How long the front keeps to the words of format 17 after a node has rejected the newer ones."""
ITEMS_PER_TURN = 1000
CHANGE_BYTES = 400
"""The memory of a change, without its key and values."""


async def in_turns[T](items: list[T]) -> AsyncIterator[list[T]]:
    """Yield a list in parts, and let other clients be served between them."""
    for start in range(0, len(items), ITEMS_PER_TURN):
        if start:
            await asyncio.sleep(0)
        yield items[start : start + ITEMS_PER_TURN]


class Change:
    """A put or a deletion, from a row of `REV.EVENTS`."""

    __slots__ = ("_full", "_plain", "_row", "is_deletion", "key", "revision", "size")

    def __init__(self, row: list[Any]) -> None:
        self.key: bytes = row[0]
        self.revision: int = row[3]
        self.is_deletion = not row[4]
        self.size = CHANGE_BYTES + len(row[0]) + len(row[1]) + (len(row[6][1]) if len(row) > 6 else 0)
        self._row = row
        self._plain = self._full = b""

    def encoded(self, with_previous: bool) -> bytes:
        """Return the event as a field of a `WatchResponse`, to be appended to the response's encoding."""
        if with_previous and len(self._row) > 6:
            self._full = self._full or self._encode(self._row[6])
            return self._full
        self._plain = self._plain or self._encode(None)
        return self._plain

    def _encode(self, previous: list[Any] | None) -> bytes:
        response = pb.WatchResponse()
        event = response.events.add()
        if self.is_deletion:
            event.type = kv_pb2.Event.DELETE
        fill_key_value(event.kv, self._row[:6])
        if previous:
            fill_key_value(event.prev_kv, previous)
        encoding: bytes = response.SerializeToString()
        return encoding


class Changes(NamedTuple):
    """A page of the history."""

    changes: list[Change]
    last: int
    """The page covers the revisions up to this one."""
    revision: int
    """A revision that the map has reached."""
    oldest: int = 0
    """If the page's first revision is gone, the first revision that is not."""
    compacted: int = 0
    """In that case, the first revision at which a new watcher may start."""


Thinning = Callable[[list[Change]], list[Change] | None]
"""Chooses what to keep of each part of a revision that exceeds a reply, or ends the read with None."""


async def match[T: Hashable](index: RangeIndex[T], changes: list[Change]) -> dict[T, list[Change]]:
    """Return the changes in the range of each item that has any."""
    matches: defaultdict[T, list[Change]] = defaultdict(list)
    async for some in in_turns(changes):
        for change in some:
            for item in index.find(change.key):
                matches[item].append(change)
    return matches


class History:
    """The map's changes, with those of a recent compaction. All methods raise `CallError`."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._old_words_until_s = 0.0

    @property
    def known_revision(self) -> int:
        """The highest revision that the front has seen."""
        return self._link.revision

    async def revisions(self) -> tuple[int, int]:
        """Return the map's current revision and its compacted one, by a linearizable read."""
        revision, _, _, _, compacted, *_ = await self._link.read(b"REV.INFO", self._link.key)
        return revision, compacted

    async def follow(self, first: int, with_previous: bool, thin: Thinning) -> Changes:
        """Return changes of any key from revision `first` on, and wait a while if it is in the future."""
        options: tuple[Word, ...] = (b"PREV",) if with_previous else ()
        if first > self.known_revision:
            options += (b"BLOCK", BLOCK_MS)
        return await self._read(first, [b"\0"], options, thin)

    async def read(self, first: int, bounds: list[bytes], with_previous: bool, thin: Thinning) -> Changes:
        """Return the changes within `bounds_of` some ranges from revision `first` on, and perhaps others."""
        return await self._read(first, bounds, (b"PREV",) if with_previous else (), thin)

    async def _read(
        self, first: int, bounds: list[bytes], options: tuple[Word, ...], thin: Thinning
    ) -> Changes:
        changes: list[Change] = []
        cursor = b""
        while True:
            try:
                reply = await self._ask(first, bounds, (*options, b"CURSOR", cursor))
            except errors.CompactedError as error:
                return await self._compacted(first, error.revision)
            if reply is None:
                return Changes([], first - 1, 0)
            revision, last, cursor, rows = reply
            if last >= first or not cursor:
                # The start of an unfinished revision is read again with the next page.
                changes += map(Change, rows)
                return Changes([each for each in changes if each.revision <= last], last, revision)
            if (kept := thin([Change(row) for row in rows])) is None:
                return Changes([], last, revision)
            changes += kept

    async def _ask(self, first: int, bounds: list[bytes], options: tuple[Word, ...]) -> Any:
        link = self._link
        if time.monotonic() >= self._old_words_until_s:
            spans: list[Word] = [b"BOUNDS", len(bounds), *bounds]
            try:
                return await link.read_alone(b"REV.EVENTS", link.key, first, *spans, b"COMPACTED", *options)
            except CallError as error:
                if error.code != Code.UNKNOWN:
                    raise
            self._old_words_until_s = time.monotonic() + OLD_WORDS_S
        span = b"NAME", bounds[0], b"TO", UNBOUNDED if len(bounds) % 2 else bounds[-1]
        return await link.read_alone(b"REV.EVENTS", link.key, first, *span, *options)

    async def _compacted(self, first: int, oldest: int) -> Changes:
        revision, compacted = await self.revisions()
        if compacted < oldest:
            raise errors.no_leader()  # The map has been replaced since, and is not open yet.
        return Changes([], first - 1, revision, oldest, compacted)
