"""What `comity backup`, `restore` and `recover` share."""

from __future__ import annotations

import getpass
import os
import socket
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import Progress

from comity.backup.archive import Archive, newest, passing_cipher, spans
from comity.backup.errors import BackupError, DamageError, TargetError, when
from comity.backup.format import PARTIAL, WHOLE, Name
from comity.backup.replay import Advance
from comity.backup.targets import target_at
from comity.cli.up import DISK_KEY
from comity.node.clients.audit import ADMINISTRATION
from comity.ops.redis_connection import fail
from comity.replica import NEVER
from comity.security.chain import Line
from comity.server.encryption import SOURCES, outer_key
from comity.server.errors import StartError
from comity.store.engines import Engine
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.errors import StoreError

Place = Annotated[
    str,
    typer.Argument(
        metavar="URL", help="Backup location: file:///PATH, s3://BUCKET/PREFIX, gs://... or az://..."
    ),
]
Key = Annotated[
    str,
    typer.Option(
        "--encryption-key", metavar="SOURCE", help=f"Source of the backup's encryption key: {SOURCES}."
    ),
]
At = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Time in UTC, such as '2026-12-17 10:31:05'. Default: the latest complete recovery point.",
    ),
]


@contextmanager
def told(command: str) -> Iterator[None]:
    """Errors end the command with a line: exit code 1 for damage and for what fails, 2 for wrong input."""
    try:
        yield
    except (DamageError, TargetError, StoreError, OSError) as error:
        fail(command, str(error), 1)
    except (BackupError, StartError) as error:
        fail(command, str(error), 2)


def archive_at(place: str, key: str) -> Archive:
    """As the command line names it."""
    return Archive(target_at(place), outer_key(key) if key else b"")


def time_of(at: str) -> int:
    """Unix milliseconds of an --at."""
    try:
        found = datetime.fromisoformat(at.strip())
        at_ms = round(found.replace(tzinfo=found.tzinfo or UTC).timestamp() * 1000)
    except (ValueError, OverflowError):
        raise BackupError(
            f"--at {at!r} is not a valid time; use a form such as '2026-12-17 10:31:05'"
        ) from None
    now_ms = time.time_ns() // 1_000_000
    if at_ms > now_ms + 60_000:
        raise BackupError(f"--at {at!r} is in the future; times are in UTC, and it is now {when(now_ms)}")
    return at_ms


def chosen(listing: Mapping[Name, int], at: str) -> Name:
    """The moment that an --at means."""
    found = newest(listing, time_of(at), WHOLE, PARTIAL) if at else newest(listing, NEVER, WHOLE)
    if found is not None:
        return found
    if known := spans(listing):
        raise BackupError(f"no recovery point at or before {at}; the earliest is {when(known[0][0])} UTC")
    raise BackupError(
        "the backup has no complete recovery point yet; run `comity backup status` for the cause"
    )


@contextmanager
def bar(what: str) -> Iterator[Advance]:
    """Shows how far long work is, on a terminal."""
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        task = progress.add_task(what, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)


@contextmanager
def scratch(within: Path | None, *, sealed: bool) -> Iterator[tuple[Path, Engine]]:
    """A directory that goes afterwards, and an empty engine in it."""
    from comity.store.engines.rocksdb import RocksEngine

    with (
        tempfile.TemporaryDirectory(prefix=".comity-scratch-", dir=within) as path,
        closing(RocksEngine(os.path.join(path, "image"))) as engine,
    ):
        yield Path(path), EncryptedEngine(engine, passing_cipher()) if sealed else engine


def disk_key(data: Path, given: str) -> str:
    """What seals the nodes in a directory: `comity up --secure` keeps its key beside them."""
    return given or (f"file:{data / DISK_KEY}" if (data / DISK_KEY).exists() else "")


def record_of(lines: Sequence[str]) -> list[Line]:
    """What is done now, and by whom, for an audit log."""
    user = str(os.getuid())
    with suppress(KeyError, OSError):
        user = getpass.getuser()
    return [
        Line(time.time_ns() // 1_000_000, ADMINISTRATION, user, socket.gethostname(), what) for what in lines
    ]
