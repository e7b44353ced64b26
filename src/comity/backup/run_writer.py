"""Adds to each segment what a later process must know in order to continue from it."""

from collections import deque
from collections.abc import Mapping

from msgspec.structs import replace

from comity.backup.format import Pack, PackName
from comity.backup.point_order import log_position
from comity.backup.spool import Spool


class RunWriter:
    """Passes the consecutive segments of one run to the spool. For `min_position`, see `Pack`."""

    def __init__(self, spool: Spool, min_position: int = 0) -> None:
        self._spool, self.min_position = spool, min_position
        self.last_position = 0
        """The highest log position of a recovery point so far."""
        self._sizes: deque[int] = deque()
        """The stored sizes of the latest segments, from the first that the last recovery point needs."""
        self._total_bytes = 0
        self._previous = ""

    def count(self, sizes: Mapping[PackName, int]) -> None:
        """Note the sizes of the run's next segments."""
        for name, size in sizes.items():
            self._previous = str(name)
            self._sizes.append(size)
            self._total_bytes += size

    def write(self, name: PackName, pack: Pack) -> None:
        """Queue a segment for upload."""
        if pack.moment is not None:
            while len(self._sizes) > name.number - name.first:
                self._total_bytes -= self._sizes.popleft()
        pack = replace(pack, previous=self._previous)
        if pack.moment is not None:
            cluster, earlier_bytes = self._spool.archive.cluster, self._total_bytes
            pack = replace(pack, cluster=cluster, earlier_bytes=earlier_bytes, min_position=self.min_position)
        self.last_position = max(self.last_position, log_position(pack) or 0)
        self.count({name: self._spool.add(name, pack)})
