"""Accounting of the entries that an async failover could lose."""

from comity.protocols.primary_backup.options import BEST, PrimaryBackupOptions
from comity.replica.logged import DurableLog, Entry, Progress


def payload_bytes(entries: list[Entry]) -> int:
    """Return the total payload size of `entries`."""
    return sum(len(entry.payload) for entry in entries)


class LossTracker:
    """A primary's count of unreplicated entries and bytes, checked against the loss limits."""

    def __init__(self, options: PrimaryBackupOptions, log: DurableLog) -> None:
        self.options = options
        self.log = log
        self.begin()

    def begin(self) -> None:
        """Reset for a new term, treating the whole log as unreplicated until backups acknowledge it."""
        self.replicated_index = 0
        """The highest log index that is durable on the most up-to-date backup or on all backups, depending on
        the `loss_counts` option.
        """
        self.unreplicated_bytes = payload_bytes(self.log.entries)
        """The total payload size of the entries that do not count as replicated yet."""

    def replicated_match(self, backups: tuple[Progress, ...]) -> int:
        """Return the highest or the lowest match index of `backups`, depending on the `loss_counts` option; 0
        without backups.
        """
        matches = [peer.match for peer in backups] or [0]
        return max(matches) if self.options.loss_counts == BEST else min(matches)

    def update(self, backups: tuple[Progress, ...]) -> None:
        """Update the replicated index and the unreplicated bytes after a change in the backups or their match
        indexes.
        """
        best, log = self.replicated_match(backups), self.log
        if log.base <= self.replicated_index < best:
            first = self.replicated_index - log.base
            self.unreplicated_bytes -= payload_bytes(
                log.entries[first : first + best - self.replicated_index]
            )
        elif best != self.replicated_index:
            self.unreplicated_bytes = payload_bytes(log.after(best))
        self.replicated_index = best

    def exceeds_limit(self, match: int) -> bool:
        """Return True if promoting a replica at index `match` would exceed a loss limit."""
        options = self.options
        if options.loss_entries and self.log.last - match > options.loss_entries:
            return True
        lacking = self.log.after(match) if options.loss_bytes else []
        return bool(lacking) and (match < self.log.base or payload_bytes(lacking) > options.loss_bytes)

    def reject_reason(self, payload: bytes) -> str:
        """Return why proposing `payload` would exceed a loss limit, or "" if it would not."""
        options = self.options
        lacking = self.log.last - self.replicated_index
        if options.loss_entries and lacking >= options.loss_entries:
            state = (
                f"{lacking} entries are not on the backups, and the loss limit is {options.loss_entries} "
                "entries"
            )
        elif options.loss_bytes and self.replicated_index < self.log.base:
            state = f"the backups are behind the start of the retained log (index {self.log.base})"
        elif options.loss_bytes and self.unreplicated_bytes + len(payload) > options.loss_bytes:
            state = (
                f"{self.unreplicated_bytes} bytes are not on the backups, this write adds {len(payload)}, "
                f"and the loss limit is {options.loss_bytes} bytes"
            )
        else:
            return ""
        return f"{state}: wait for the backups to catch up, remove those that cannot, or raise the limit"
