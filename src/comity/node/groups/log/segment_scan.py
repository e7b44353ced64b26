"""Finds a group's applied entries in live and kept WAL segments.

Segments have no index. A scan starts at the beginning of one, or where a recent scan has ended.
"""

from __future__ import annotations

import msgspec

from comity.formats.errors import CorruptLog
from comity.formats.wal import FramePosition, LogRecord, read_frames
from comity.node.storage.wal import WriteAheadLog
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import Appended
from comity.replica.logged.segment_backlog import Run, SegmentBacklog
from comity.units import MIB

STEP_BYTES, STEP_FRAMES = 16 * MIB, 16_384
"""How much one storage job scans, so that flushes can run in between."""

_decode_entry = msgspec.msgpack.Decoder(Appended).decode


class SegmentScan:
    """A search for about `max_bytes` of the entries of `run` that follow the index `after`."""

    def __init__(
        self, wal: WriteAheadLog, group: int, backlog: SegmentBacklog, run: Run, after: int, max_bytes: int
    ) -> None:
        assert wal.kept is not None
        assert run.base <= after < run.last
        self._read = wal.kept.store.read
        self._decrypt = None if wal.cipher is None else wal.cipher.decrypt
        self._group, self._run, self._max_bytes = group, run, max_bytes
        self._bookmarks = backlog.bookmarks
        known = [position for index, position in self._bookmarks if index <= after]
        self._position = self._first_position = FramePosition(*max([(run.segment, 0, run.segment), *known]))
        self.page = Log(after, run.base_term if after == run.base else run.term)
        self.error = ""
        """Why the scan cannot continue."""

    def step(self) -> None:
        """Scan further, in the storage engine's thread."""
        scanned_bytes, last_frame = 0, self._position.sequence + STEP_FRAMES
        try:
            for position, size, records in read_frames(self._position, self._read, self._decrypt):
                self._position = position
                if not self.page.entries:
                    self._first_position = self._position
                if self._collect(records):
                    return
                # The next step repeats this frame, so a step must get beyond its first.
                if scanned_bytes >= STEP_BYTES or self._position.sequence >= last_frame:
                    return
                scanned_bytes += size
        except CorruptLog as error:
            self.error = f"{error.name} at byte {error.offset}: {error.reason}"
        except msgspec.DecodeError as error:
            self.error = str(error)

    def _collect(self, records: list[LogRecord]) -> bool:
        """Add the entries that continue the page, and return whether it is complete."""
        page = self.page
        for group, index, data in records:
            if group == self._group and index == page.last + 1:
                record = _decode_entry(data)
                if record.term == self._run.term:
                    page.append(Entry(record.term, record.kind, record.payload))
                    if index == self._run.last or page.size_bytes >= self._max_bytes:
                        return True
        return False

    def leave_bookmarks(self) -> None:
        """Let later scans start at either end of the page, since its reader may use only a part."""
        self._bookmarks.extend([(self.page.base, self._first_position), (self.page.last, self._position)])
