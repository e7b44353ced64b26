"""What an async primary may lose: entries that are committed and not on its backups yet."""

from __future__ import annotations

from comity.protocols.primary_backup.options import BEST, PrimaryBackupOptions
from comity.replica.logged import DurableLog, Entry, Progress


def payload_bytes(entries: list[Entry]) -> int:
    """The bytes that clients have written in these."""
    return sum(len(entry.payload) for entry in entries)


class Losses:
    """The accounts of a primary, against the bound that the options set."""

    def __init__(self, options: PrimaryBackupOptions, log: DurableLog) -> None:
        self.options = options
        self.log = log
        self.begin()

    def begin(self) -> None:
        """Of what no backup has confirmed in this reign nothing is known: it counts."""
        self.secured = 0
        """How far the log is known to be durable on the best backup, or on every one."""
        self.unreplicated_bytes = payload_bytes(self.log.entries)
        """Payload of the entries after it."""

    def secured_match(self, deciding: tuple[Progress, ...]) -> int:
        """What survives the loss of this primary: with the best backup, or with any."""
        matches = [peer.match for peer in deciding] or [0]
        return max(matches) if self.options.loss_counts == BEST else min(matches)

    def count(self, deciding: tuple[Progress, ...]) -> None:
        """The best backup, or the one furthest behind, may hold more, or be another."""
        best, log = self.secured_match(deciding), self.log
        if log.base <= self.secured < best:
            first = self.secured - log.base
            self.unreplicated_bytes -= payload_bytes(log.entries[first : first + best - self.secured])
        elif best != self.secured:
            self.unreplicated_bytes = payload_bytes(log.after(best))
        self.secured = best

    def too_much(self, match: int) -> bool:
        """Whether more than the bound would be lost if a replica with that match took over."""
        options = self.options
        if options.loss_entries and self.log.last - match > options.loss_entries:
            return True
        lacking = self.log.after(match) if options.loss_bytes else []
        return bool(lacking) and (match < self.log.base or payload_bytes(lacking) > options.loss_bytes)

    def refusal(self, payload: bytes) -> str:
        """Why this proposal could make more be lost than the options allow; empty where it could not."""
        options = self.options
        lacking = self.log.last - self.secured
        if options.loss_entries and lacking >= options.loss_entries:
            state = (
                f"{lacking} entries are not on the backups, and the loss limit is {options.loss_entries} "
                "entries"
            )
        elif options.loss_bytes and self.secured < self.log.base:
            state = f"the backups are behind the start of the retained log (index {self.log.base})"
        elif options.loss_bytes and self.unreplicated_bytes + len(payload) > options.loss_bytes:
            state = (
                f"{self.unreplicated_bytes} bytes are not on the backups, this write adds {len(payload)}, "
                f"and the loss limit is {options.loss_bytes} bytes"
            )
        else:
            return ""
        return f"{state}: wait for the backups to catch up, remove those that cannot, or raise the limit"
