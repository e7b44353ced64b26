"""What a coordinator needs from the log of its decisions.

Recovery aborts a prepared transaction that has no decision, so it must stop that transaction's coordinator,
which may only be slow, from committing later. The log therefore has an epoch. A coordinator reads it before
the first prepare, and can record a commit only while it is unchanged. Recovery advances it after it has
seen a prepared transaction.

A record of each abort would do the same, but could never be deleted: no one knows when a slow coordinator
will wake up.
"""

import secrets
from abc import ABC, abstractmethod
from collections.abc import Sequence

FORMAT = 1
"""The version of the stored forms."""


class DecisionLogError(Exception):
    """A decision log is in use, damaged, closed or lost, or has a newer format."""


def new_log_id() -> str:
    """Return the ID for a new log."""
    return secrets.token_hex(8)


class DecisionLog(ABC):
    """The commits that some participant may not have applied. Only a coordinator calls these methods."""

    id: str
    """A random ID, which is part of each transaction's ID. A log that replaces a lost one gets another, so
    that its recovery cannot abort what the lost one had committed."""

    @abstractmethod
    def _epoch(self) -> int:
        """Return the current epoch."""

    @abstractmethod
    def _record_commit(self, transaction_id: str, participants: Sequence[str], epoch: int) -> bool:
        """Durably record a commit, or return False if `epoch` is over. After an error, it may be recorded."""

    @abstractmethod
    def _commits(self, *, fence: bool) -> dict[str, list[str]]:
        """Return the participants of each durable commit. With `fence`, first advance the epoch."""

    @abstractmethod
    def _forget(self, transaction_id: str) -> None:
        """Delete a commit that every participant has applied. This need not be durable."""
