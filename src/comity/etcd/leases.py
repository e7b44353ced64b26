"""etcd's Lease service."""

import asyncio
from typing import Any

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd.access import Access, needs
from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.ranges import ROW_OVERHEAD_BYTES, Listing, Listings
from comity.etcd.ticks import Ticker
from comity.etcd.wire.calls import Stream, Unary

RENEW = needs("RENEW")
MIN_TTL_S = 2
"""etcd raises a shorter TTL to this, with its default election timeout."""
MAX_RENEWALS_PER_STREAM = 256
"""How many renewals of one stream are under way at a time. A client sends those of all its leases at once."""


class Leases:
    """The handlers of the Lease service."""

    def __init__(self, link: Link, access: Access, ticker: Ticker, memory: Listings) -> None:
        self._link, self._access, self._ticker, self._memory = link, access, ticker, memory
        self.methods: dict[str, Unary] = {
            "LeaseGrant": access.guard(self._grant, needs("GRANT")),
            "LeaseRevoke": access.guard(self._revoke, needs("REVOKE")),
            "LeaseTimeToLive": access.guard(self._time_to_live, needs("LEASE")),
            "LeaseLeases": access.guard(self._list, needs("LEASES")),
        }

    async def _grant(self, request: Any) -> Any:
        link = self._link
        revision, lease, ttl_s = await link.write(
            b"REV.GRANT", link.key, max(request.TTL, MIN_TTL_S), b"ID", request.ID
        )
        return pb.LeaseGrantResponse(header=link.header(revision), ID=lease, TTL=ttl_s)

    async def _revoke(self, request: Any) -> Any:
        reply = await self._ticker.write_deletion((b"REV.REVOKE", self._link.key, request.ID))
        return pb.LeaseRevokeResponse(header=self._link.header(reply[0]))

    async def _time_to_live(self, request: Any) -> Any:
        link = self._link
        words: tuple[Word, ...] = (b"REV.LEASE", link.key, request.ID, *([b"NAMES"] if request.keys else []))
        revision, left_s, granted_s, cursor, names = await link.scans.submit(words)
        response = pb.LeaseTimeToLiveResponse(
            header=link.header(revision), ID=request.ID, TTL=left_s, grantedTTL=granted_s
        )
        async with Listing(self._memory) as listing:
            while True:
                await listing.count(sum(map(len, names)) + ROW_OVERHEAD_BYTES * len(names))
                response.keys.extend(names)
                if not cursor:
                    return response
                *_, cursor, names = await link.scans.submit((*words, b"CURSOR", cursor))

    async def _list(self, request: Any) -> Any:
        link = self._link
        revision, cursor, leases = await link.scans.submit((b"REV.LEASES", link.key))
        async with Listing(self._memory) as listing:
            more = leases
            while cursor:
                await listing.count(ROW_OVERHEAD_BYTES * len(more))
                _, cursor, more = await link.scans.submit((b"REV.LEASES", link.key, b"CURSOR", cursor))
                leases += more
        return pb.LeaseLeasesResponse(header=link.header(revision), leases=[{"ID": each} for each in leases])

    async def keep_alive(self, stream: Stream) -> None:
        """Renew the leases that a stream names, and answer in the same order."""
        renewals: asyncio.Queue[tuple[int, asyncio.Future[Any]] | None] = asyncio.Queue(
            MAX_RENEWALS_PER_STREAM
        )
        tasks = [asyncio.create_task(each(stream, renewals)) for each in (self._renew, self._answer)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _renew(self, stream: Stream, renewals: asyncio.Queue[Any]) -> None:
        async for request in stream:
            await self._access.require_commands(stream.caller, RENEW)
            renewal = self._link.renewals.submit((b"REV.RENEW", self._link.key, request.ID))
            renewal.add_done_callback(lambda done: done.cancelled() or done.exception())  # It may go unread.
            await renewals.put((request.ID, renewal))
        await renewals.put(None)

    async def _answer(self, stream: Stream, renewals: asyncio.Queue[Any]) -> None:
        while (waiting := await renewals.get()) is not None:
            revision, ttl_s = await waiting[1]
            stream.send(
                pb.LeaseKeepAliveResponse(header=self._link.header(revision), ID=waiting[0], TTL=ttl_s)
            )
            await stream.drain()
