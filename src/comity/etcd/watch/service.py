"""The handler of `Watch`."""

import asyncio
import itertools

from comity.etcd.access import Access
from comity.etcd.link import Link
from comity.etcd.watch.history import History
from comity.etcd.watch.session import Session
from comity.etcd.watch.synced import SyncedReader
from comity.etcd.watch.unsynced import UnsyncedReader
from comity.etcd.wire.calls import Stream

TICK_S = 1.0
TICKS_PER_NOTIFICATION = 5
"""Kubernetes asks for etcd's progress interval to be set to 5 s, from a default of 10 minutes."""


class Watches:
    """The watch streams of a front. `run` must be running."""

    def __init__(self, link: Link, access: Access) -> None:
        self.sessions: dict[Session, None] = {}
        self._link, self._access = link, access
        self._history = History(link)
        self._synced = SyncedReader(self._history)
        self._unsynced = UnsyncedReader(self._history, self._synced)

    async def watch(self, stream: Stream) -> None:
        """Serve one stream."""
        session = Session(stream, self._link, self._access, self._history, self._synced, self._unsynced)
        self.sessions[session] = None
        try:
            await session.run()
        finally:
            del self.sessions[session]

    async def run(self) -> None:
        """Deliver events and progress notifications, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._synced.run())
            tasks.create_task(self._unsynced.run())
            for number in itertools.count(1):
                await asyncio.sleep(TICK_S)
                self.tick(number)

    def tick(self, number: int) -> None:
        """Do the periodic work of all streams."""
        for session in self.sessions:
            session.check_leader()
            if number % TICKS_PER_NOTIFICATION == 0:
                session.notify_idle_watchers()
