"""A bounded pool of connections to any of the nodes. Waiting calls are served in FIFO order."""

import time
from collections.abc import Callable

from comity.client.errors import NotDoneError
from comity.client.failover import FailoverMixin
from comity.client.member import Member
from comity.client.topology import ClusterTopology
from comity.pooling.fair_pool import FairPool
from comity.pooling.waiters import Waiter

MIN_CONNECTION_AGE_S = 1.0
"""The age that a connection must reach before a full pool reconnects it to another node. Until then it is
used as it is, since any node can forward a command. A client that keeps to one node does not wait.
"""


class NoConnectionError(NotDoneError):
    """No pooled connection became free in time, so the command was not sent."""


class Pool(FairPool[FailoverMixin, Member]):
    """A bounded connection pool. `make` creates a connection without opening it."""

    def __init__(
        self,
        members: ClusterTopology,
        max_connections: int,
        make: Callable[[], FailoverMixin],
        waiter_class: type[Waiter],
    ) -> None:
        made: list[FailoverMixin] = []

        def make_for(member: Member) -> FailoverMixin:
            connection = make()
            connection.member = member
            made.append(connection)
            return connection

        super().__init__(max_connections, make_for, waiter_class, lambda: time.monotonic())  # noqa: PLW0108 - a simulation replaces the clock
        self.members = members
        self._made = made
        """All connections, in an order that is the same in every run."""

    async def acquire(self, member: Member, within_s: float, *, moves: bool = True) -> FailoverMixin:
        """Acquire a connection, preferably to `member`, waiting up to `within_s` seconds.

        With `moves`, a connection to another node may be closed and redirected to `member`.
        """
        with self._lock:
            free = self.free
            at = len(free) - 1
            while at >= 0 and free[at].member is not member:
                at -= 1
            connection = self._take(at, member)
            if connection is None:
                waiter = self._enqueue()
            else:
                self.members.adjust_in_flight(connection.member, 1)
        if connection is None:
            within_s = max(0.0, within_s)
            connection = await self._wait(waiter, within_s)
            if connection is None:
                raise NoConnectionError(
                    f"all {self.max_connections} connections were in use for "
                    f"{within_s:.2g} s: raise max_connections, "
                    "or wait_s and call_s"
                )
        if (
            connection.member is not member
            and moves
            and (self.members.spreading or time.monotonic() > connection.opened_s + MIN_CONNECTION_AGE_S)
        ):
            connection.switch_to(member)
        return connection

    def close(self, in_use: bool) -> None:
        """Close the sockets of the idle connections, or of all with `in_use`."""
        with self._lock:
            for connection in self._made:
                if in_use or connection not in self.in_use:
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
            if self._put_back(connection):
                self.members.adjust_in_flight(connection.member, -1)
