"""Reads the map's changes in pages of whole revisions, and encodes each event once."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from aetcd.rpc import kv_pb2
from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.link import Link
from comity.etcd.ranges import fill_key_value
from comity.etcd.watch.index import UNBOUNDED
from comity.etcd.wire.calls import CallError, Code

RETRY_S = 0.1
BLOCK_MS = 200
"""A waiting read ends this soon, because the start of a large deletion does not wake it."""
PRIVATE_READS = 4
"""How many watchers read for themselves at a time. After a front's restart, all of them want to."""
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

    __slots__ = ("_encodings", "_row", "is_deletion", "key", "revision", "size")

    def __init__(self, row: list[Any]) -> None:
        key, value, _, revision, version, _, *previous = row
        self.key: bytes = key
        self.revision: int = revision
        self.is_deletion = not version
        self.size = CHANGE_BYTES + len(key) + len(value) + (len(previous[0][1]) if previous else 0)
        self._row = row
        self._encodings = [b"", b""]

    def encoded(self, with_previous: bool) -> bytes:
        """Return the event as a field of a `WatchResponse`, to be appended to the response's encoding."""
        with_previous = with_previous and len(self._row) > 6
        if not self._encodings[with_previous]:
            response = pb.WatchResponse()
            event = response.events.add(type=kv_pb2.Event.DELETE if self.is_deletion else kv_pb2.Event.PUT)
            fill_key_value(event.kv, self._row[:6])
            if with_previous:
                fill_key_value(event.prev_kv, self._row[6])
            self._encodings[with_previous] = response.SerializeToString()
        return self._encodings[with_previous]


class Changes(NamedTuple):
    """A page of the history."""

    changes: list[Change]
    last: int
    """The page covers the revisions up to this one."""
    revision: int
    """A revision that the map has reached."""
    compacted: int = 0
    """If the page's first revision is gone, the first revision that is not."""


Thinning = Callable[[list[Change]], list[Change]]


class History:
    """The map's changes. All methods raise `CallError`."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._private_reads = asyncio.Semaphore(PRIVATE_READS)

    @property
    def known_revision(self) -> int:
        """The highest revision that the front has seen."""
        return self._link.revision

    async def follow(self, first: int, with_previous: bool, thin: Thinning) -> Changes:
        """Return changes of any key from revision `first` on, and wait a while if it is in the future.

        If that revision exceeds a reply, `thin` chooses what to keep of each part.
        """
        options: tuple[bytes | int, ...] = (b"PREV",) if with_previous else ()
        if first > self.known_revision:
            options += (b"BLOCK", BLOCK_MS)
        return await self._read(first, (b"NAME", b"\0", b"TO", UNBOUNDED, *options), thin)

    async def read(self, first: int, start: bytes, end: bytes, with_previous: bool) -> Changes:
        """Return changes of a range from revision `first` on."""
        options = (b"PREV",) if with_previous else ()
        async with self._private_reads:
            return await self._read(first, (b"NAME", start, b"TO", end, *options), list)

    async def _read(self, first: int, options: tuple[bytes | int, ...], thin: Thinning) -> Changes:
        link, cursor = self._link, b""
        changes: list[Change] = []
        while True:
            try:
                reply = await link.read_alone(b"REV.EVENTS", link.key, first, *options, b"CURSOR", cursor)
            except CallError as error:
                if error.code != Code.OUT_OF_RANGE:
                    raise
                return await self._compacted(first)
            if reply is None:
                return Changes([], first - 1, 0)
            revision, last, cursor, rows = reply
            if last < first and cursor:
                changes += thin([Change(row) for row in rows])
                continue
            # The start of an unfinished revision is read again with the next page.
            changes += map(Change, rows)
            return Changes([each for each in changes if each.revision <= last], last, revision)

    async def _compacted(self, first: int) -> Changes:
        revision, _, _, _, compacted, *_ = await self._link.read(b"REV.INFO", self._link.key)
        if compacted <= first:
            raise errors.no_leader()  # The map has been replaced since, and is not open yet.
        return Changes([], first - 1, revision, compacted)
