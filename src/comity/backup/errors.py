"""What can go wrong, and how times are told in that."""

from __future__ import annotations

from datetime import UTC, datetime


class BackupError(Exception):
    """Says what was wrong, where, and what to do."""


class TargetError(BackupError):
    """The place of a back-up cannot be used now."""


class DamageError(BackupError):
    """A back-up is not as it was written. Nothing is made of it."""


def when(at_ms: int) -> str:
    """A time in UTC, as `--at` takes it."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03d}"
