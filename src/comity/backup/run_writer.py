"""Adds to each recovery point what a later process must know in order to continue from it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from msgspec.structs import replace

from comity.backup.format import Pack, PackName
from comity.backup.spool import Spool


class RunWriter:
    """Passes the consecutive segments of one run to the spool."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._sizes: deque[int] = deque()
        """The stored sizes of the latest segments, from the first that the last recovery point needs."""
        self._total_bytes = 0

    def count(self, sizes: Iterable[int]) -> None:
        """Note the sizes of the run's next segments."""
        for size in sizes:
            self._sizes.append(size)
            self._total_bytes += size

    def write(self, name: PackName, pack: Pack) -> None:
        """Queue a segment for upload."""
        if pack.moment is not None:
            while len(self._sizes) > name.number - name.first:
                self._total_bytes -= self._sizes.popleft()
            pack = replace(pack, cluster=self._spool.archive.cluster, earlier_bytes=self._total_bytes)
        self.count([self._spool.add(name, pack)])
