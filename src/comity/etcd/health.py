"""`/livez`, `/readyz` and etcd's `/health`. Anyone who reaches the port can call them, like a node's probes,
so a response is one of a few fixed texts. The front's log says why it is not ready.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from comity.etcd.link import Link
from comity.etcd.space import Fullness
from comity.etcd.wire.calls import Caller, CallError, Page, PageHandler

TIMEOUT_S = 2.0
TEXT = "text/plain; charset=utf-8"
OK, NOT_READY = Page(b"ok\n", 200, TEXT), Page(b"not ready\n", 503, TEXT)
HEALTHY = Page(b'{"health":"true","reason":""}')
UNHEALTHY = Page(b'{"health":"false","reason":"RAFT NO LEADER"}', 503)
NO_SPACE = Page(b'{"health":"false","reason":"ALARM NOSPACE"}', 503)
LOCAL_TIMEOUT_S = 0.5
"""How long `/health` waits to learn whether the store is full. Then the last result counts."""


class Health:
    """A front is ready if a linearizable read of its map succeeds. As in etcd, only `/health` also fails
    while the store is full, since clients must still reach it to make room.
    """

    def __init__(self, link: Link, fullness: Fullness) -> None:
        self._link, self._fullness = link, fullness
        self.pages: dict[str, PageHandler] = {
            "/livez": self._liveness,
            "/readyz": self._readiness,
            "/health": self._health,
        }

    async def _can_read(self) -> bool:
        try:
            await asyncio.wait_for(self._link.current_revision(), TIMEOUT_S)
        except CallError, TimeoutError:
            return False
        return True

    async def _liveness(self, query: Mapping[str, list[str]], caller: Caller) -> Page:
        return OK

    async def _readiness(self, query: Mapping[str, list[str]], caller: Caller) -> Page:
        return OK if await self._can_read() else NOT_READY

    async def _health(self, query: Mapping[str, list[str]], caller: Caller) -> Page:
        if "NOSPACE" not in query.get("exclude", ()):
            with suppress(CallError, TimeoutError):
                await asyncio.wait_for(self._fullness.check(), LOCAL_TIMEOUT_S)
            if self._fullness.was_full:
                return NO_SPACE
        # Liveness probes of etcd pass this, so that a lost quorum does not restart the process.
        is_local = query.get("serializable") == ["true"]
        return HEALTHY if is_local or await self._can_read() else UNHEALTHY
