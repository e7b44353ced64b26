"""Replaces the snapshots that may have copied a wrong replica before a scrub found it, and warns of them.

A snapshot does not record its source, so each `Divergence` costs one new snapshot of its group. A file in the
spool directory keeps a restart from repeating or forgetting that. Without it, the snapshot is taken again.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from comity.backup.capture import BackupCapture
from comity.backup.errors import format_time
from comity.backup.runtime import Files


class SuspectRecord(msgspec.Struct):
    """What a backup has done about divergences. Times are Unix milliseconds."""

    markers: set[int] = set()
    """The divergences that it has seen."""
    run: str = ""
    first_trusted: dict[int, int] = {}
    """For each affected group, the segment of `run` before which a snapshot must not begin."""
    keyspaces: set[str] = set()
    from_ms: int = 0
    """When the replicas last agreed before, or 0 if that is unknown."""
    until_ms: int = 0
    """When the snapshots were replaced, or 0 until then."""


class SuspectSnapshots:
    """Keeps a `SuspectRecord` in the file `path`. `keep_s` is the retention period."""

    def __init__(self, path: Path, files: Files, keep_s: int, report: Callable[[str], None]) -> None:
        self._path, self._files, self._keep_s, self._report = path, files, keep_s, report
        self._record = SuspectRecord()
        with suppress(OSError, msgspec.MsgspecError):
            self._record = msgspec.json.decode(files.read(path), type=SuspectRecord)
        self._saved = msgspec.json.encode(self._record)

    def warning(self, now_ms: int) -> str:
        """Return which recovery points may be wrong, or "" if there are none within the retention period."""
        record = self._record
        if not record.keyspaces or 0 < record.until_ms < now_ms - 1000 * self._keep_s:
            return ""
        start = f" from about {format_time(record.from_ms)} UTC" if record.from_ms else ""
        end = f"{format_time(record.until_ms)} UTC" if record.until_ms else "a new snapshot is complete"
        names = ", ".join(sorted(record.keyspaces)[:10])
        return f"recovery points{start} until {end} may hold wrong values in keyspace {names}"

    def replace(self, capture: BackupCapture) -> None:
        """Request the snapshots that are due. Call this between captures."""
        record, packer, now_ms = self._record, capture.packer, capture.nodes.wall_ms
        if record.run != packer.run and record.first_trusted:
            record.first_trusted = {}
        for keyspace, found, log in capture.divergences():
            if found.marker in record.markers:
                continue
            if not self.warning(now_ms()):
                record.keyspaces, record.from_ms = set(), found.agreed_ms
            record.markers.add(found.marker)
            record.keyspaces.add(keyspace)
            record.from_ms, record.until_ms = min(record.from_ms, found.agreed_ms), 0
            record.run, record.first_trusted[found.group] = packer.run, packer.start_pack()
            log.restart_snapshot()
            cause = f"a scrub has found that the replicas of keyspace {keyspace} differed"
            self._report(f"taking a new snapshot: {cause}; {self.warning(now_ms())}")
        if record.keyspaces:
            self._follow_up(capture)
            self._save()

    def _follow_up(self, capture: BackupCapture) -> None:
        """Note when the snapshots are complete, and request again those that a restart has lost."""
        record, is_pending = self._record, False
        for log in capture.logs():
            first = record.first_trusted.get(log.number, 0)
            if log.base is not None and log.base.first < first:
                is_pending = True
                if log.snapshot is None:  # The numbers of lost segments are used again.
                    record.first_trusted[log.number] = capture.packer.start_pack()
                    log.request_snapshot()
        if is_pending:
            record.until_ms = 0
        elif not record.until_ms:
            record.until_ms = capture.nodes.wall_ms()
            self._report(self.warning(record.until_ms))

    def _save(self) -> None:
        if (data := msgspec.json.encode(self._record)) != self._saved:
            with suppress(OSError):  # The next call tries again.
                self._files.replace(self._path, data)
                self._saved = data
