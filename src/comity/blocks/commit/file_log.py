"""A decision log in a local file.

Each line is a CRC-32 in 8 hex digits, a space, and the JSON object that it covers. The first line is a
snapshot, which has `format`, `id` and `commits`; the file gets it by an atomic replacement. Each further
line adds `commits` and removes those in `forget`. A line is synced before the next is written, so a crash
can tear only the last one, on which no one has acted.

The epoch is not stored, because the coordinators that it stops end with the process that owns the file.
"""

import fcntl
import json
import os
import threading
import zlib
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NoReturn, Self

from comity.blocks.commit.decisions import FORMAT, DecisionLog, DecisionLogError, new_log_id
from comity.system.calls import file_calls
from comity.system.files import make_durable, replace_file
from comity.system.forks import HomeProcess, after_fork

_MAX_APPENDED_BYTES = 64 << 10
"""The file is replaced by a snapshot when it has grown by this much."""


class FileDecisionLog(DecisionLog):
    """Keeps a coordinator's decisions in the file `path`, which it creates if necessary.

    One object owns the file until `close`, through a lock on `path` + ".lock". It is thread-safe, and
    coordinators may share it. Raises `DecisionLogError` if the file is in use or damaged, and `OSError`.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = Path(path).resolve()
        if self._path.exists() and not self._path.is_file():
            raise ValueError(f"path must name a regular file, and {self._path} is not one")
        self._mutex = threading.Lock()
        self._home = HomeProcess("the log")
        self._current_epoch = 0
        self._forgotten: list[str] = []
        """The commits that the next line removes."""
        self._appended_bytes = 0
        self._needs_snapshot = True
        """Whether the file may differ from memory, because a write failed or was interrupted."""
        self._lock_file = open(f"{self._path}.lock", "ab", buffering=0)  # noqa: SIM115 - `close` closes it
        after_fork(self, FileDecisionLog._forget_parent)
        try:
            try:
                fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DecisionLogError(f"{self._path} is in use by another FileDecisionLog") from None
            self.id, self._recorded = _read(self._path)
            self._write_snapshot()  # The last owner may not have synced what was just read.
            make_durable(self._path)
        except BaseException:
            self._lock_file.close()
            raise

    def _forget_parent(self) -> None:
        self._mutex = threading.Lock()
        self._lock_file.close()

    def __repr__(self) -> str:
        return f"FileDecisionLog({str(self._path)!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a FileDecisionLog owns its file, and cannot be copied or pickled")

    def close(self) -> None:
        """Release the file. Closing it again does nothing."""
        with self._mutex, closing(self._lock_file):
            if self._forgotten and self._is_owner():
                with suppress(OSError):  # Recovery would forget these commits again.
                    self._write_snapshot()
            if self._is_owner():
                fcntl.flock(self._lock_file, fcntl.LOCK_UN)  # A child may not have given up its copy yet.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _epoch(self) -> int:
        with self._mutex:
            self._sync()
            return self._current_epoch

    def _record_commit(self, transaction_id: str, participants: Sequence[str], epoch: int) -> bool:
        with self._mutex:
            self._sync()
            if epoch != self._current_epoch:
                return False
            line = _encode({"commits": {transaction_id: participants}, "forget": self._forgotten})
            self._needs_snapshot = True
            self._recorded[transaction_id] = list(participants)
            with open(self._path, "r+b") as file:
                file.seek(0, os.SEEK_END)
                file.write(line)
                file.flush()
                file_calls.fdatasync(file.fileno())
            self._forgotten = []
            self._appended_bytes += len(line)
            self._needs_snapshot = self._appended_bytes > _MAX_APPENDED_BYTES
            return True

    def _commits(self, *, fence: bool) -> dict[str, list[str]]:
        with self._mutex:
            self._sync()
            self._current_epoch += fence
            return dict(self._recorded)

    def _forget(self, transaction_id: str) -> None:
        with self._mutex:
            if self._recorded.pop(transaction_id, None) is not None:
                self._forgotten.append(transaction_id)

    def _is_owner(self) -> bool:
        return not self._lock_file.closed and not self._home.is_inherited

    def _sync(self) -> None:
        """Make sure that every commit in memory is also on disk."""
        if self._home.is_inherited:
            raise DecisionLogError(
                f"{self!r} was opened by another process, before a fork; share a ClusterDecisionLog instead"
            )
        if self._lock_file.closed:
            raise DecisionLogError(f"{self!r} is closed")
        if self._needs_snapshot:  # A second fsync could succeed although the data is lost.
            self._write_snapshot()

    def _write_snapshot(self) -> None:
        replace_file(self._path, _encode({"format": FORMAT, "id": self.id, "commits": self._recorded}))
        self._forgotten, self._appended_bytes, self._needs_snapshot = [], 0, False


def _encode(record: dict[str, Any]) -> bytes:
    text = json.dumps(record, separators=(",", ":")).encode()
    return b"%08x %b\n" % (zlib.crc32(text), text)


def _has_checksum(line: bytes) -> bool:
    return line[:9] == b"%08x " % zlib.crc32(line[9:-1])


def _read(path: Path) -> tuple[str, dict[str, list[str]]]:
    """Return the ID and the commits of a log, or of a new one if the file is missing or empty."""
    lines = path.read_bytes().splitlines(keepends=True) if path.exists() else []
    if not lines:
        return new_log_id(), {}
    last = lines[-1]
    if len(lines) > 1 and (b"\0" in last or not (last.endswith(b"\n") or _has_checksum(last))):
        lines.pop()  # A torn write lacks its end, or has a hole. Any other difference is damage.
    log_id, commits = "", {}
    for number, line in enumerate(lines, 1):
        if not (line.endswith(b"\n") and _has_checksum(line)):
            raise DecisionLogError(f"{path} is damaged in line {number}, or is not a decision log")
        record = json.loads(line[9:])
        if number == 1:
            if record["format"] != FORMAT:
                raise DecisionLogError(f"{path} has format {record['format']}; upgrade comity to read it")
            log_id = record["id"]
        commits.update(record["commits"])
        for each in record.get("forget", ()):
            commits.pop(each, None)
    return log_id, commits
