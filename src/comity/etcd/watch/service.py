"""The handler of `Watch`."""

import asyncio
import itertools

from comity.etcd.access import Access
from comity.etcd.link import Link
from comity.etcd.watch.history import History
from comity.etcd.watch.reader import SharedReader
from comity.etcd.watch.session import Session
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
        self._reader = SharedReader(self._history)

    async def watch(self, stream: Stream) -> None:
        """Serve one stream."""
        session = Session(stream, self._link, self._access, self._history, self._reader)
        self.sessions[session] = None
        try:
            await session.run()
        finally:
            del self.sessions[session]

    async def run(self) -> None:
        """Deliver events and progress notifications, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reader.run())
            for number in itertools.count(1):
                await asyncio.sleep(TICK_S)
                self.tick(number)

    def tick(self, number: int) -> None:
        """Do the periodic work of all streams."""
        for session in self.sessions:
            session.check_leader()
            if number % TICKS_PER_NOTIFICATION == 0:
                session.notify_idle_watchers()
