"""Options and helpers shared by `comity backup`, `restore` and `recover`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import redis
import typer
from rich.console import Console
from rich.progress import Progress

from comity.backup.errors import BackupError, DamageError, NoBackupError, TargetError
from comity.backup.replay import ProgressCallback
from comity.cli.errors import exit_on_error, fail
from comity.ops.backup_control import explain_missing_backup
from comity.ops.node_status import NoNodeReachableError
from comity.ops.restore.users import WantedUsers
from comity.server.encryption import KEY_SOURCE_SYNTAX
from comity.server.errors import StartError
from comity.store.errors import StoreError

BackupUrl = Annotated[
    str,
    typer.Argument(
        metavar="URL", help="Backup location: file:///PATH, s3://BUCKET/PREFIX, gs://... or az://..."
    ),
]
EncryptionKeyOption = Annotated[
    str,
    typer.Option(
        "--encryption-key",
        metavar="SOURCE",
        help=f"Source of the backup's encryption key: {KEY_SOURCE_SYNTAX}.",
    ),
]
SkipExternalOption = Annotated[
    bool,
    typer.Option("--skip-external", help="Leave out the keyspaces that are stored in external backends."),
]
UsersOption = Annotated[
    WantedUsers | None,
    typer.Option(
        help="Take the users and passwords from the backup's latest recovery point, or from the restored "
        "one. Required if access was taken away in between."
    ),
]
RecoveryTimeOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="A time such as '2026-12-17 10:31:05' (UTC by default), epoch seconds or '10m ago'. "
        "Default: the latest recovery point.",
    ),
]


@contextmanager
def exit_on_backup_error(command: str, url: str = "") -> Iterator[None]:
    """Print backup errors and exit: with 1 for corruption or a failed operation, and with 2 for invalid
    input. The cluster at `url` is asked about a backup that cannot be found.
    """
    try:
        with exit_on_error(command):
            yield
    except (DamageError, TargetError, StoreError, OSError, NoNodeReachableError, redis.RedisError) as error:
        fail(command, str(error), 1)
    except NoBackupError as error:
        fail(command, explain_missing_backup(error, url), 2)
    except (BackupError, StartError) as error:
        fail(command, str(error), 2)


@contextmanager
def progress_bar(what: str) -> Iterator[ProgressCallback]:
    """Show a progress bar if standard error is a terminal, and yield the callback that updates it."""
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        task = progress.add_task(what, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)
