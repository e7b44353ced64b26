"""Decides when a running backup makes its next test restore. The schedule survives a restart."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from comity.backup.runtime import SYSTEM, Files
from comity.units import HOUR_S

INTERRUPTED_RETRY_FRACTION = 0.01
"""The part of the interval after which an interrupted test is repeated. It may have killed the process."""


class VerificationRecord(msgspec.Struct):
    """The history of a backup's test restores. Times are Unix milliseconds, or 0 if there is none."""

    since_ms: int = 0
    """When the interval until the next test began."""
    began_ms: int = 0
    """When the last test began."""
    verified_ms: int = 0
    """When the last successful test ended."""
    error: str = ""
    """Why the last test failed."""


class VerificationSchedule:
    """Keeps a `VerificationRecord` in the file `path`. An `interval_s` of 0 turns the tests off.

    `verified_ms` is the time of the last successful test that the cluster knows of.
    """

    def __init__(
        self,
        path: Path,
        interval_s: int,
        verified_ms: int,
        wall_ms: Callable[[], int],
        files: Files = SYSTEM.files,
    ) -> None:
        self._files = files
        self._path, self._interval_s, self._wall_ms = path, interval_s, wall_ms
        self.record = VerificationRecord(since_ms=verified_ms, verified_ms=verified_ms)
        with suppress(OSError, msgspec.MsgspecError):
            saved = msgspec.json.decode(files.read(path), type=VerificationRecord)
            if saved.since_ms >= verified_ms:  # Otherwise the backup has run elsewhere since.
                self.record = saved
        if not interval_s:
            self.record.error = ""
        self._wait_s = 0 if self.record.error else interval_s  # The restart may have removed the cause.

    def start(self, since_ms: int) -> None:
        """Begin the first interval, for a backup without a history."""
        self.record.since_ms = since_ms
        self._save()

    @property
    def is_due(self) -> bool:
        """Whether a test should begin now."""
        record, now_ms = self.record, self._wall_ms()
        retry_s = self._interval_s * INTERRUPTED_RETRY_FRACTION if record.began_ms > record.since_ms else 0
        due_ms = max(record.since_ms + 1000 * self._wait_s, record.began_ms + 1000 * retry_s)
        is_clock_set_back = now_ms < record.since_ms - 1000 * self._interval_s
        return self._interval_s > 0 and (now_ms >= due_ms or is_clock_set_back)

    def run(self, verify: Callable[[], str]) -> str:
        """Call `verify`, and record and return its error message, which is "" on success."""
        record = self.record
        record.began_ms = self._wall_ms()
        self._save()
        record.error = verify()
        record.since_ms = self._wall_ms()
        if not record.error:
            record.verified_ms = record.since_ms
        self._wait_s = min(HOUR_S, self._interval_s) if record.error else self._interval_s
        self._save()
        return record.error

    def _save(self) -> None:
        with suppress(OSError):  # A full disk must not end the tests.
            self._files.replace(self._path, msgspec.json.encode(self.record))
