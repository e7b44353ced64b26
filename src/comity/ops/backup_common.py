"""Helpers that backup, restore and recovery share."""

import getpass
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path

from comity.backup.archive import Archive, ephemeral_cipher, restorable_spans
from comity.backup.errors import BackupError, format_time
from comity.backup.format import PARTIAL, WHOLE, PackName
from comity.backup.point_order import newest_recovery_point
from comity.backup.replay import ProgressCallback
from comity.backup.targets import target_at
from comity.node.clients.audit import ADMINISTRATION
from comity.ops.local.data_dir import DISK_KEY_FILE
from comity.parsing import times
from comity.parsing.scalars import InvalidValueError
from comity.replica import NEVER
from comity.security.chain import Line
from comity.server.disk.datadir import SCRATCH_PREFIX
from comity.server.encryption import load_master_key
from comity.store.engines import Engine
from comity.store.engines.encrypted import EncryptedEngine

ProgressBar = Callable[[str], AbstractContextManager[ProgressCallback]]
"""Opens a progress bar with a label, and provides the function that advances it."""


def archive_at(place: str, key: str) -> Archive:
    """Open the backup at a URL. `key` is the source of its encryption key, or empty."""
    return Archive(target_at(place), load_master_key(key) if key else b"")


def parse_time_ms(at: str, listing: Callable[[], Iterable[PackName]] = tuple) -> int:
    """Parse the value of --at (UTC by default) and return Unix milliseconds. Reject a time more than a minute
    in the future, unless the backup whose segments `listing` returns has such a recovery point.
    """
    now_ms = time.time_ns() // 1_000_000
    try:
        at_ms = times.parse_time_ms(at, now_ms)
    except InvalidValueError as error:
        raise BackupError(error.about("--at")) from None
    with suppress(BackupError):
        if at_ms <= now_ms + 60_000 or any(
            at_ms <= max(each.at_ms, each.idle_until_ms) for each in listing()
        ):
            return at_ms
    raise BackupError(f"--at {at!r} is in the future; times are in UTC, and it is now {format_time(now_ms)}")


def choose_recovery_point(listing: Mapping[PackName, int], at: str) -> PackName:
    """Return the name of the backup segment with the latest recovery point, complete or partial, at or before
    the time `at`. If `at` is empty, use the latest complete one. Raise `BackupError` if there is none.
    """
    return recovery_point_before(listing, parse_time_ms(at, listing.keys) if at else None)


def recovery_point_before(listing: Mapping[PackName, int], at_ms: int | None) -> PackName:
    """Like `choose_recovery_point`, for a time in Unix milliseconds."""
    found = (
        newest_recovery_point(listing, at_ms, WHOLE, PARTIAL)
        if at_ms is not None
        else newest_recovery_point(listing, NEVER, WHOLE)
    )
    if found is not None:
        return found
    if known := restorable_spans(listing):
        at = "now" if at_ms is None else format_time(at_ms)
        raise BackupError(
            f"no recovery point at or before {at}; the earliest is {format_time(min(known)[0])} UTC"
        )
    raise BackupError(
        "the backup has no complete recovery point yet; run `comity backup status` for the cause"
    )


@contextmanager
def scratch_storage(
    within: Path | None, *, encrypted: bool, memory_bytes: int = 0
) -> Iterator[tuple[Path, Engine]]:
    """Create a temporary directory with an empty storage engine, encrypted with a throwaway key if
    `encrypted` is set. `memory_bytes` replaces the default sizes of its block cache and its memory table.
    """
    from comity.store.engines.rocksdb import RocksEngine

    sizes = (memory_bytes, memory_bytes) if memory_bytes else ()
    with (
        tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=within) as path,
        closing(RocksEngine(os.path.join(path, "image"), *sizes)) as engine,
    ):
        yield Path(path), EncryptedEngine(engine, ephemeral_cipher()) if encrypted else engine


def disk_key(data: Path, given: str) -> str:
    """Return the source of the key for encryption at rest: `given`, or else the key that `comity up --secure`
    keeps in `data`, or "" if there is neither.
    """
    return given or (f"file:{data / DISK_KEY_FILE}" if (data / DISK_KEY_FILE).exists() else "")


def audit_records(lines: Sequence[str]) -> list[Line]:
    """Return an audit record for each line of text, with the current time, user and host."""
    user = str(os.getuid())
    with suppress(KeyError, OSError):
        user = getpass.getuser()
    return [
        Line(time.time_ns() // 1_000_000, ADMINISTRATION, user, socket.gethostname(), what) for what in lines
    ]
