"""Backup errors, and the time format of their messages."""

from __future__ import annotations

from datetime import UTC, datetime


class BackupError(Exception):
    """A failed backup or restore. The message gives the cause and a remedy."""


class TargetError(BackupError):
    """The backup target is currently unusable."""


class DamageError(BackupError):
    """The backup is corrupt or incomplete, and nothing is restored from it."""


def format_time(at_ms: int) -> str:
    """Format Unix milliseconds as UTC, in the form that `--at` accepts."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03d}"
