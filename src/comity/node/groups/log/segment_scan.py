"""Finds a group's applied entries in live and kept WAL segments.

Segments have no index. A scan starts at the beginning of one, or where a recent scan has ended. The
scans of all groups read through one `SegmentCache`.
"""

import msgspec

from comity.formats.errors import CorruptLog
from comity.formats.wal import FramePosition
from comity.node.storage.segment_cache import SegmentCache
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import Appended
from comity.replica.logged.segment_backlog import Run, SegmentBacklog

STEPS_PER_CACHE = 4
"""A storage job stops reading from the disk after the cache's size divided by this, so that flushes can run.
It still uses cached frames, so a group that is behind catches up with the others.
"""

_decode_entry = msgspec.msgpack.Decoder(Appended).decode


def scan_start(backlog: SegmentBacklog, run: Run, after: int) -> FramePosition:
    """Return where a search for the entries of `run` that follow the index `after` begins."""
    known = [position for index, position in backlog.bookmarks if index <= after]
    return FramePosition(*max([(run.segment, 0, run.segment), *known]))


class SegmentScan:
    """A search for about `max_bytes` of the entries of `run` that follow the index `after`."""

    def __init__(
        self, cache: SegmentCache, group: int, backlog: SegmentBacklog, run: Run, after: int, max_bytes: int
    ) -> None:
        assert run.base <= after < run.last
        self._cache, self._group, self._run, self._max_bytes = cache, group, run, max_bytes
        self._bookmarks = backlog.bookmarks
        self._position = self._first_position = scan_start(backlog, run, after)
        self.page = Log(after, run.base_term if after == run.base else run.term)
        self.error = ""
        """Why the scan cannot continue."""

    def step(self) -> None:
        """Scan further, in the storage engine's thread."""
        cache, scanned_bytes = self._cache, 0
        try:
            while True:
                if not self.page.entries:
                    self._first_position = self._position
                outline = cache.outline(self._position)
                if outline is None or outline.highest_index_by_group.get(self._group, 0) > self.page.last:
                    if scanned_bytes >= cache.max_bytes // STEPS_PER_CACHE and not cache.has(self._position):
                        return
                    outline, records = cache.stretch(self._position)
                    if self._collect(records.get(self._group, [])):
                        return
                self._position = outline.following
                scanned_bytes += outline.weight_bytes
        except CorruptLog as error:
            self.error = f"{error.name} at byte {error.offset}: {error.reason}"
        except msgspec.DecodeError as error:
            self.error = str(error)

    def _collect(self, records: list[tuple[int, bytes]]) -> bool:
        """Add the entries that continue the page, and return whether it is complete."""
        page = self.page
        for index, data in records:
            if index == page.last + 1:
                record = _decode_entry(data)
                if record.term == self._run.term:
                    page.append(Entry(record.term, record.kind, record.payload))
                    if index == self._run.last or page.size_bytes >= self._max_bytes:
                        return True
        return False

    def leave_bookmarks(self) -> None:
        """Let later scans start at either end of the page, since its reader may use only a part."""
        self._bookmarks.extend([(self.page.base, self._first_position), (self.page.last, self._position)])
