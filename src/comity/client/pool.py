"""So many connections at the most, to whichever nodes; the call that has waited longest gets the next."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

from comity.client.errors import NotDoneError
from comity.client.failover import FailoverMixin
from comity.client.topology import ClusterTopology, Member

STAY_S = 1.0
"""In a full pool a connection stays with its node so long at least: any node passes a command on."""


class NoConnectionError(NotDoneError):
    """All connections were in use for too long."""


class PoolWaiter(Protocol):
    """How a thread waits, or a task."""

    def ring(self) -> None:
        """End the wait."""

    async def wait(self, seconds: float) -> None:
        """Wait until it rings, and no longer than this."""


class Pool:
    """Lends connections. make: gives a new one, which is not open yet."""

    def __init__(
        self, members: ClusterTopology, most: int, make: Callable[[], FailoverMixin], bell: type[PoolWaiter]
    ) -> None:
        self.members, self.most = members, most
        self.free: list[FailoverMixin] = []
        self.in_use: set[FailoverMixin] = set()
        self._make, self._bell = make, bell
        self._lock = threading.RLock()  # A pipeline that is collected gives its connection back at any time.
        self._waiting: OrderedDict[PoolWaiter, None] = OrderedDict()
        self._handed: dict[PoolWaiter, FailoverMixin] = {}
        self._longest_wait_s = 0.0

    @property
    def gauges(self) -> dict[str, float]:
        """How it is used."""
        return {
            "open": len(self.free) + len(self.in_use),
            "free": len(self.free),
            "in_use": len(self.in_use),
            "waiting": len(self._waiting),
            "longest_wait_s": self._longest_wait_s,
        }

    async def take(self, member: Member, within_s: float, *, moves: bool = True) -> FailoverMixin:
        """A connection, to this node if possible. moves: one to another node may be closed for that."""
        with self._lock:
            connection = self._unused(member)
            if connection is None:
                bell = self._bell()
                self._waiting[bell] = None
            else:
                self.in_use.add(connection)
                self.members.count(connection.member, 1)
        if connection is None:
            connection = await self._wait(bell, max(0.0, within_s))
        if connection.member is not member and moves and time.monotonic() > connection.opened_s + STAY_S:
            connection.move(member)
        return connection

    def _unused(self, member: Member) -> FailoverMixin | None:
        free = self.free
        for at in range(len(free) - 1, -1, -1):
            if free[at].member is member:
                return free.pop(at)
        if len(free) + len(self.in_use) < self.most:
            connection = self._make()
            connection.member = member
            return connection
        return free.pop(0) if free else None

    async def _wait(self, bell: PoolWaiter, within_s: float) -> FailoverMixin:
        began_s = time.monotonic()
        try:
            await bell.wait(within_s)
        except BaseException:
            if (unwanted := self._leave(bell, began_s)) is not None:
                self.give(unwanted)
            raise
        connection = self._leave(bell, began_s)
        if connection is None:
            raise NoConnectionError(
                f"all {self.most} connections were in use for {within_s:.2g} s: raise max_connections, "
                "or wait_s and call_s"
            )
        return connection

    def _leave(self, bell: PoolWaiter, began_s: float) -> FailoverMixin | None:
        """Leave the queue, with the connection that has come meanwhile."""
        with self._lock:
            self._longest_wait_s = max(self._longest_wait_s, time.monotonic() - began_s)
            self._waiting.pop(bell, None)
            return self._handed.pop(bell, None)

    def close(self, in_use: bool) -> None:
        """Close the sockets of the free connections, or of all."""
        with self._lock:
            for connection in (*self.free, *(self.in_use if in_use else ())):
                connection.drop()

    def give(self, connection: FailoverMixin) -> None:
        """Hand a connection to the first in the queue, or keep it."""
        with self._lock:
            if connection not in self.in_use:
                return  # It was lent before this process was forked off.
            if connection.queuing or connection.watching:
                connection.drop()
            if self._waiting:
                bell, _ = self._waiting.popitem(last=False)
                self._handed[bell] = connection
                bell.ring()
                return
            self.in_use.remove(connection)
            self.members.count(connection.member, -1)
            self.free.append(connection)
