"""Backup errors, and the time format of their messages."""

import os
import pwd
import socket
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path


class BackupError(Exception):
    """A failed backup or restore. The message gives the cause and a remedy."""


class TargetError(BackupError):
    """The backup target is currently unusable."""


class OutageError(TargetError):
    """A request to the target was repeated for as long as the policy allows."""


class OvertakenError(BackupError):
    """It is unknown which database a flush has emptied, because a SWAPDB ran at the same time."""


class NoBackupError(BackupError):
    """The target `url` has no objects of a backup, as far as this host can see."""

    def __init__(self, url: str) -> None:
        self.url = url
        super().__init__(
            f"no backup found at {url} on this host ({socket.gethostname()}); a file:// backup is on the "
            "host of its backup process, which `comity backup status` names"
            if url.startswith("file:")
            else f"no backup found at {url}; `comity backup status` names the target of a running backup"
        )


class DamageError(BackupError):
    """The backup is corrupt or incomplete, and nothing is restored from it."""


def _account(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def explain_denial(path: Path) -> str:
    """Return which account was denied access to `path` on which host, and who owns the obstacle."""
    text = f"permission denied for the account {_account(os.geteuid())} on {socket.gethostname()}"
    for each in (path, *path.parents):
        with suppress(OSError):
            owner = each.stat().st_uid
            if owner == os.geteuid():
                return f"{text}; check the mode of {each}"
            return f"{text}; {each} belongs to {_account(owner)}, so use that account or root"
    return text


def format_time(at_ms: int) -> str:
    """Format Unix milliseconds as UTC, in the form that `--at` accepts."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03d}"
