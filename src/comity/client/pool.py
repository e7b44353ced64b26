"""A bounded pool of connections to any of the nodes. Waiting calls are served in FIFO order."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

from comity.client.errors import NotDoneError
from comity.client.failover import FailoverMixin
from comity.client.topology import ClusterTopology, Member

MIN_CONNECTION_AGE_S = 1.0
"""The age that a connection must reach before a full pool reconnects it to another node. Until then it is
used as it is, since any node can forward a command.
"""


class NoConnectionError(NotDoneError):
    """No pooled connection became free in time, so the command was not sent."""


class PoolWaiter(Protocol):
    """A one-shot wake-up signal for a thread or an asyncio task."""

    def wake(self) -> None:
        """End the wait."""

    async def wait(self, seconds: float) -> None:
        """Wait until `wake` is called or `seconds` have passed."""


class Pool:
    """A bounded connection pool. `make` creates a connection without opening it."""

    def __init__(
        self,
        members: ClusterTopology,
        max_connections: int,
        make: Callable[[], FailoverMixin],
        waiter_class: type[PoolWaiter],
    ) -> None:
        self.members, self.max_connections = members, max_connections
        self.free: list[FailoverMixin] = []
        self.in_use: set[FailoverMixin] = set()
        self._new_connection, self._waiter_class = make, waiter_class
        # Reentrant, because a garbage-collected pipeline can release its connection at any time.
        self._lock = threading.RLock()
        self._waiting: OrderedDict[PoolWaiter, None] = OrderedDict()
        self._connection_by_waiter: dict[PoolWaiter, FailoverMixin] = {}
        self._longest_wait_s = 0.0

    @property
    def gauges(self) -> dict[str, float]:
        """The pool's usage statistics. `open` counts all of its connections, even those without a socket."""
        return {
            "open": len(self.free) + len(self.in_use),
            "free": len(self.free),
            "in_use": len(self.in_use),
            "waiting": len(self._waiting),
            "longest_wait_s": self._longest_wait_s,
        }

    async def acquire(self, member: Member, within_s: float, *, moves: bool = True) -> FailoverMixin:
        """Acquire a connection, preferably to `member`, waiting up to `within_s` seconds.

        With `moves`, a connection to another node may be closed and redirected to `member`.
        """
        with self._lock:
            connection = self._idle_or_new_connection(member)
            if connection is None:
                waiter = self._waiter_class()
                self._waiting[waiter] = None
            else:
                self.in_use.add(connection)
                self.members.adjust_in_flight(connection.member, 1)
        if connection is None:
            connection = await self._wait(waiter, max(0.0, within_s))
        if (
            connection.member is not member
            and moves
            and time.monotonic() > connection.opened_s + MIN_CONNECTION_AGE_S
        ):
            connection.switch_to(member)
        return connection

    def _idle_or_new_connection(self, member: Member) -> FailoverMixin | None:
        free = self.free
        for at in range(len(free) - 1, -1, -1):
            if free[at].member is member:
                return free.pop(at)
        if len(free) + len(self.in_use) < self.max_connections:
            connection = self._new_connection()
            connection.member = member
            return connection
        return free.pop(0) if free else None

    async def _wait(self, waiter: PoolWaiter, within_s: float) -> FailoverMixin:
        began_s = time.monotonic()
        try:
            await waiter.wait(within_s)
        except BaseException:
            if (unwanted := self._dequeue(waiter, began_s)) is not None:
                self.release(unwanted)
            raise
        connection = self._dequeue(waiter, began_s)
        if connection is None:
            raise NoConnectionError(
                f"all {self.max_connections} connections were in use for "
                f"{within_s:.2g} s: raise max_connections, "
                "or wait_s and call_s"
            )
        return connection

    def _dequeue(self, waiter: PoolWaiter, began_s: float) -> FailoverMixin | None:
        """Remove a waiter from the queue, and return the connection that it was handed, if any."""
        with self._lock:
            self._longest_wait_s = max(self._longest_wait_s, time.monotonic() - began_s)
            self._waiting.pop(waiter, None)
            return self._connection_by_waiter.pop(waiter, None)

    def close(self, in_use: bool) -> None:
        """Close the sockets of the idle connections, or of all with `in_use`."""
        with self._lock:
            for connection in (*self.free, *(self.in_use if in_use else ())):
                connection.drop()

    def release(self, connection: FailoverMixin) -> None:
        """Hand a connection to the longest-waiting call, or mark it idle."""
        with self._lock:
            if connection not in self.in_use:
                return  # It was acquired in the parent process, before a fork.
            if connection.in_multi or connection.watching:
                connection.drop()
            if connection.left_database:
                connection.return_to_client_database()
            if self._waiting:
                waiter, _ = self._waiting.popitem(last=False)
                self._connection_by_waiter[waiter] = connection
                waiter.wake()
                return
            self.in_use.remove(connection)
            self.members.adjust_in_flight(connection.member, -1)
            self.free.append(connection)
