"""The fronts as etcd's members, from whose list clients take their endpoints."""

import asyncio
import json
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.access import Access, needs
from comity.etcd.link import Link, id_of
from comity.etcd.wire.calls import Caller, CallError, Page, Unary
from comity.store.state.probe_keys import make_probe_key

VERSION, CLUSTER_VERSION = "3.5.16", "3.5.0"
"""The release of etcd whose answers the front gives. Clients choose features by it."""
REFRESH_TIMEOUT_S = 1.0
"""After this, a client gets the list that the front has read last."""
REGISTER_INTERVAL_S, REGISTRATION_S = 5, 20


class Members:
    """Registers this front in a hash of names by URL, whose fields expire."""

    def __init__(self, link: Link, access: Access, url: str, name: str) -> None:
        self._link, self._access, self._url, self._name = link, access, url.encode(), name.encode()
        self._key = make_probe_key(f"{link.keyspace}:fronts".encode())
        """It is hidden, so that no copy lists another cluster's fronts, and no undo finds it changing."""
        self._name_by_url = {self._url: self._name}
        self._keeps_all_until_s = 0.0
        """After an outage, the other fronts need some time to register again."""
        self.methods: dict[str, Unary] = {"MemberList": self._list}

    async def register(self) -> None:
        """Add this front to the list, or keep it there."""
        words = ("HSETEX", self._key, "EX", REGISTRATION_S, "FIELDS", 1, self._url, self._name)
        try:
            await self._link.others.submit(words)
            await self._refresh()
        except CallError:
            self._keeps_all_until_s = time.monotonic() + REGISTRATION_S

    async def run(self) -> None:
        """Stay registered."""
        while True:
            await asyncio.sleep(REGISTER_INTERVAL_S)
            await self.register()

    async def leave(self) -> None:
        """Remove this front from the list."""
        with suppress(CallError):
            await self._link.others.submit(("HDEL", self._key, self._url))

    async def _refresh(self) -> None:
        fields = await self._link.others.submit(("HGETALL", self._key))
        kept = self._name_by_url if time.monotonic() < self._keeps_all_until_s else {}
        self._name_by_url = kept | dict(zip(fields[::2], fields[1::2], strict=True)) | {self._url: self._name}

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
        members = [
            pb.Member(
                ID=id_of(url), name=name.decode(errors="replace"), clientURLs=[url.decode(errors="replace")]
            )
            for url, name in (self._name_by_url if is_known else {self._url: self._name}).items()
        ]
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


async def version_page(query: Mapping[str, list[str]], caller: Caller) -> Page:
    """Answer GET /version."""
    return Page(
        json.dumps({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION}, separators=(",", ":")).encode()
    )
