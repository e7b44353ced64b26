"""Carries the Watch service through `comity renumber`, the only time at which revisions go back.

The service relies on revisions that rise, so it is replaced, and its streams end. Their clients resume at
long revisions, which now lie in the future. They must learn that those are compacted, or they wait for ever.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Collection
from typing import Any

from comity.etcd.access import Access
from comity.etcd.errors import CompactedError
from comity.etcd.link import Link
from comity.etcd.watch.service import Watches
from comity.etcd.watch.session import Session
from comity.etcd.wire.calls import Caller, CallError, Code, Reply, Stream
from comity.formats.etcd_stores import is_long

COMPACTED_REVISION = 1
"""Every renumbered store has compacted it."""


class RenewableWatches:
    """Does what `Watches` does, and begins anew after a renumbering."""

    def __init__(self, link: Link, access: Access) -> None:
        self._link, self._access = link, access
        self._current = Watches(link, access)
        self._deadlines: set[asyncio.Timeout] = set()
        """One for each task that uses `_current`."""
        link.on_renumbering.append(self._renew)

    @property
    def sessions(self) -> Collection[Session]:
        """The open streams."""
        return self._current.sessions

    async def watch(self, stream: Stream) -> None:
        """Serve one stream."""
        if await self._is_interrupted(self._current.watch(_CheckedStream(stream, self._link))):
            raise CallError(Code.UNAVAILABLE, "comity: the store has been renumbered; watch again")

    async def run(self) -> None:
        """Deliver events, until cancelled."""
        while await self._is_interrupted(self._current.run()):
            pass

    async def _is_interrupted(self, work: Awaitable[None]) -> bool:
        deadline = asyncio.timeout(None)
        try:
            async with deadline:
                self._deadlines.add(deadline)
                await work
        except TimeoutError:
            if not deadline.expired():
                raise
        finally:
            self._deadlines.discard(deadline)
        return deadline.expired()

    def _renew(self) -> None:
        self._current = Watches(self._link, self._access)
        while self._deadlines:
            self._deadlines.pop().reschedule(0)


class _CheckedStream:
    """A `Stream` whose requests start at a compacted revision in place of an abandoned one."""

    def __init__(self, stream: Stream, link: Link) -> None:
        self._stream, self._link = stream, link

    @property
    def caller(self) -> Caller:
        return self._stream.caller

    @property
    def is_full(self) -> bool:
        return self._stream.is_full

    def send(self, reply: Reply) -> None:
        self._stream.send(reply)

    async def drain(self) -> None:
        await self._stream.drain()

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for request in self._stream:
            if await self._is_abandoned(request.create_request.start_revision):
                request.create_request.start_revision = COMPACTED_REVISION
            yield request

    async def _is_abandoned(self, revision: int) -> bool:
        link = self._link
        if not is_long(revision) or is_long(link.revision):
            return False
        try:
            await link.read(b"REV.RANGE", link.key, b"\0", b"REV", revision, b"COUNTONLY")
        except CallError as error:
            if error.code == Code.UNAVAILABLE:  # The client will come back.
                raise
            return isinstance(error, CompactedError)
        return False
