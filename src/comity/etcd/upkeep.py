"""Gives the store its quota and this front's flags, and has it record that its revisions are short.

A front cannot do that just once. The cluster may be finalized later, and the store may be made again. The
tick of each check also moves the log's time, by which history is freed, while a full store gets no writes.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from comity.etcd import place
from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.space_options import SpaceOptions
from comity.etcd.wire.calls import CallError
from comity.formats.etcd_stores import MapInfo, is_long

INTERVAL_S = 5.0


class Upkeep:
    """Sends the flags once to each store. So of several fronts, the one that has started last decides."""

    def __init__(self, link: Link, options: SpaceOptions, log_event: Callable[..., None]) -> None:
        self._link, self._log_event = link, log_event
        self._flags: list[Word] = []
        if options.quota_bytes is not None:
            self._flags += b"QUOTA", options.quota_bytes
        if options.retention is not None:
            self._flags += b"KEEP", *options.retention
        self._has_unsent_flags = self._would_warn = bool(self._flags)

    async def run(self) -> None:
        """Keep checking."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Give the store what it lacks, if the cluster answers."""
        link = self._link
        with suppress(CallError):
            info = MapInfo(*await link.read(b"REV.INFO", link.key))
            if info.quota_bytes is None:
                self._warn_of_old_format()
                return
            if not info.revision:
                return
            flags = self._flags if self._has_unsent_flags or not info.quota_bytes else []
            await link.write(b"REV.TICK", link.key, b"STORE", *flags)
            self._has_unsent_flags = False
            if info.cluster and not (info.is_short or is_long(info.revision)):
                await link.write(b"REV.OPEN", link.key, info.cluster, 0)
            if is_long(info.revision):  # It may have become so since it was opened.
                await place.note_long_revisions(lambda *words: link.others.submit(words), link.keyspace)

    def _warn_of_old_format(self) -> None:
        if self._would_warn:
            self._would_warn = False
            self._log_event("flags wait for the upgrade")
