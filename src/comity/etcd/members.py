"""The fronts as etcd's members, from whose list clients take their endpoints, and the nodes their health."""

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import starmap
from typing import Any

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.access import Access, needs
from comity.etcd.link import Link, id_of
from comity.etcd.wire.calls import Caller, CallError, Page, Unary
from comity.formats.resp import as_mapping
from comity.keyspaces.front_roster import REGISTER_INTERVAL_S, REGISTRATION_S, UNATTENDED, roster_key
from comity.keyspaces.stores import fronts_key

VERSION, CLUSTER_VERSION = "3.5.16", "3.5.0"
"""The release of etcd whose answers the front gives. Clients choose features by it."""
REFRESH_TIMEOUT_S = 1.0
"""After this, a client gets the list that the front has read last."""


class Members:
    """Registers this front while it serves; see `comity.keyspaces.front_roster`."""

    def __init__(
        self, link: Link, access: Access, url: str, name: str, accepts_clients: Callable[[], bool]
    ) -> None:
        self._link, self._access, self._url, self._name = link, access, url.encode(), name.encode()
        self._key, self._roster_key = fronts_key(link.keyspace), roster_key(link.keyspace)
        self._accepts_clients = accepts_clients
        self._name_by_url = {self._url: self._name}
        self._keeps_all_until_s = 0.0
        """After an outage, the other fronts need some time to register again."""
        self.methods: dict[str, Unary] = {"MemberList": self._list}

    async def register(self) -> None:
        """Add this front to the list or keep it there, if it can read the map and check a caller."""
        send = self._link.others.submit  # A flood of calls fills the other lanes.
        try:
            await send(("REV.INFO", self._link.key))
            await self._access.check_own_user()
            if self._accepts_clients():
                await send(("HSETEX", self._key, "EX", REGISTRATION_S, "FIELDS", 1, self._url, self._name))
            await self._refresh()
            roster = as_mapping(await send(("HGETALL", self._roster_key)))
            if roster.get(self._url) != self._name:
                await send(("HSETEX", self._roster_key, "FIELDS", 1, self._url, self._name))
            if UNATTENDED in roster:
                await send(("HDEL", self._roster_key, UNATTENDED))
        except CallError:
            self._keeps_all_until_s = time.monotonic() + REGISTRATION_S

    async def run(self) -> None:
        """Stay registered."""
        while True:
            await asyncio.sleep(REGISTER_INTERVAL_S)
            await self.register()

    async def leave(self) -> None:
        """Remove this front from the roster and the list, when it is stopped on purpose."""
        with suppress(CallError):
            for key in (self._roster_key, self._key):
                await self._link.others.submit(("HDEL", key, self._url))

    async def _refresh(self) -> None:
        fields = await self._link.others.submit(("HGETALL", self._key))
        kept = self._name_by_url if time.monotonic() < self._keeps_all_until_s else {}
        self._name_by_url = kept | as_mapping(fields) | {self._url: self._name}

    async def _list(self, request: Any, caller: Caller) -> Any:
        """Answer even without a leader, as clients ask to find a member that serves. Some ask before they
        log in, so a caller without any permission gets a list too, of only the front that it has reached.
        """
        if not self._link.has_leader and (request.linearizable or caller.requires_leader):
            raise errors.no_leader()
        is_known = await self._is_known(caller)
        if request.linearizable:
            await self._refresh()
        elif is_known and self._link.has_leader:
            with suppress(CallError, TimeoutError):
                await asyncio.wait_for(self._refresh(), REFRESH_TIMEOUT_S)
        members = starmap(_member, (self._name_by_url if is_known else {self._url: self._name}).items())
        return pb.MemberListResponse(
            header=self._link.header(0), members=sorted(members, key=lambda each: each.ID)
        )

    async def _is_known(self, caller: Caller) -> bool:
        """While no node can check a caller, its last check counts."""
        if self._link.has_leader:
            timeout_s = REFRESH_TIMEOUT_S if self._access.knows(caller) else None
            with suppress(CallError, TimeoutError):
                await asyncio.wait_for(self._access.require_commands(caller, needs()), timeout_s)
        return self._access.knows(caller)

    async def find_leader(self) -> int:
        """Return a member's ID. No front leads, but tools expect that all members name one of them."""
        await self._refresh()
        return min(map(id_of, self._name_by_url))


def _member(url: bytes, name: bytes) -> Any:
    """Fronts have no peers, but tools expect a peer URL of every member. It is that of its one port."""
    urls = [url.decode(errors="replace")]
    return pb.Member(ID=id_of(url), name=name.decode(errors="replace"), peerURLs=urls, clientURLs=urls)


async def version_page(query: Mapping[str, list[str]], caller: Caller) -> Page:
    """Answer GET /version."""
    return Page(
        json.dumps({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION}, separators=(",", ":")).encode()
    )
