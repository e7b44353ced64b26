"""Follows the master of one part of the data, through resynchronizations and failovers."""

from collections import deque
from typing import NamedTuple

from comity.ops.follow.psync.link import Link
from comity.ops.follow.psync.replica import Replica
from comity.ops.follow.source import SourceLostKeysError
from comity.ops.importer.aof.scratch import ScratchStore
from comity.store.rdb.files import ReportLoss

MAX_PROBES = 3000


class Probe(NamedTuple):
    """Where a master's stream ended at a Unix time, or just after it."""

    at_ms: int
    replication_id: str
    offset: int


class Shard:
    """A link and the copy that it feeds. The old copy stays readable while a new snapshot loads."""

    def __init__(
        self, link: Link, root: ScratchStore, report_loss: ReportLoss, written: bytearray | None = None
    ) -> None:
        """With the filter `written`, the first copy keeps its `LoadedRuns`."""
        self._written = written
        self.link, self._root, self._report_loss = link, root, report_loss
        self.replica: Replica | None = None
        """The latest copy that has been loaded."""
        self.loading: Replica | None = None
        self._probes: deque[Probe] = deque()
        """The probes that the copy has yet to reach."""
        self.as_of_ms = 0
        self._end: Probe | None = None

    @property
    def is_complete(self) -> bool:
        """Whether there is a copy, and no newer one is loading."""
        return self.replica is not None and self.loading is None

    def advance(self, deadline: float) -> bool:
        """Work until `deadline` on the monotonic clock. Return False if nothing is left to do before then."""
        if self.link.failure:
            raise self.link.failure
        history, latest = self.link.history, self.loading or self.replica
        if history is None:
            return False
        if latest is None or latest.history is not history:
            if self.loading:
                self.loading.close()
            store = self._root.sibling(None if self.replica else self._written)
            latest = self.loading = Replica(history, store, self._report_loss)
        if self._end and latest.end_offset is None:
            is_same = self._end.replication_id == history.replication_id
            latest.end_offset = self._end.offset if is_same else history.received_offset
        has_more = latest.advance(deadline)
        if self.loading and self.loading.is_loaded:
            if self.replica:
                if self.loading.has_lost_keys_of(self.replica):
                    raise SourceLostKeysError
                self.replica.close()
            self.replica, self.loading = self.loading, None
        while self._probes and self.has_reached(self._probes[0]):
            self.as_of_ms = self._probes.popleft().at_ms
        return has_more

    def has_reached(self, probe: Probe) -> bool:
        """Return whether the copy has everything that the master had at a probe."""
        if self.replica is None or self.loading:
            return False
        is_same = self.replica.history.replication_id == probe.replication_id
        return is_same and self.replica.offset >= probe.offset

    def add_probe(self, probe: Probe) -> None:
        """Let `as_of_ms` advance to a probe's time when the copy reaches it."""
        if self._probes and self._probes[-1].replication_id != probe.replication_id:
            self._probes.clear()
        if len(self._probes) >= MAX_PROBES:
            self._probes = deque(list(self._probes)[::2])
        self._probes.append(probe)

    def mark_end(self, probe: Probe) -> None:
        """Take any write after a probe for one that should have been blocked."""
        self._end = probe
        for replica in filter(None, (self.replica, self.loading)):
            replica.end_offset, replica.has_late_writes = None, False

    def close(self) -> None:
        """Disconnect, and delete the data."""
        self.link.close()
        for replica in filter(None, (self.replica, self.loading)):
            replica.close()
