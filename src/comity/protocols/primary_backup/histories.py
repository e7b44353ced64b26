"""What arrives of the primary's history, and whether it is the history here.

A replica whose applied entries are not in the primary's history (async only) takes a snapshot too, and that
one may stand at a lower index than it has applied. Its last chunk is handed to the host only once a record
that says so is durable: otherwise a crash would leave a state machine that stands before the log begins,
which looks the same as one that lost its disk.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.protocols.primary_backup.messages import Append, AppendReply, InstallSnapshot, SnapshotReply
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.records import replacing_record
from comity.protocols.primary_backup.view_state import ViewState
from comity.replica import SnapshotChunk, SnapshotWrite
from comity.replica.logged import Arriving, DurableLog, IncomingSnapshot


class IncomingHistory(IncomingSnapshot):
    """The entries or the snapshot that a replica receives, and whether what was applied here is given up."""

    def __init__(
        self, log: DurableLog, adopted: ViewState, options: PrimaryBackupOptions, note: Callable[..., None]
    ) -> None:
        super().__init__(log.disk, SnapshotReply)
        self.log, self.adopted, self.note = log, adopted, note
        self.sync = options.sync
        self.diverged = False
        """Whether something applied here is not in the primary's history: only a snapshot can help."""
        self.replaces = False
        """Whether the snapshot that is being installed takes back something that was applied here."""
        self.last: SnapshotWrite | None = None
        """The last chunk of a snapshot, which waits for `last_needs` records to be durable."""
        self.last_needs = 0

    def take_over(self, message: Append) -> bool:
        """Put in the log what it does not hold of the entries; the uncommitted suffix of another history
        goes. False where they do not fit, or what is committed here would have to go."""
        log = self.log
        previous = max(message.previous_index, log.base)
        held = previous - message.previous_index
        if held > len(message.entries):
            self.before_base(message)
            return False
        last_term = message.entries[held - 1].term if held else message.previous_term
        entries = message.entries[held:]
        conflict = previous + 1 + log.first_new(previous, entries)
        if log.term(previous) != last_term:
            if previous <= log.commit:
                self.diverge(message, previous)
            else:
                hint = log.hint(previous, last_term)
                self.disk.send(self.adopted.primary, AppendReply(self.adopted.reign, 0, previous, *hint))
        elif conflict <= min(log.commit, previous + len(entries)):
            self.diverge(message, conflict)
        else:
            log.take_over(previous, entries)
            log.matched = max(log.matched, previous + len(entries))
            return True
        return False

    def before_base(self, message: Append) -> None:
        """All of it lies at or below the base, where only the last entry's reign is known. Reigns do not
        fall along a log: an entry of a later one is another than what was here. Otherwise let the primary
        try at the base itself."""
        base, reign = self.log.base, self.log.base_term
        last_reign = message.entries[-1].term if message.entries else message.previous_term
        if last_reign > reign:
            self.diverge(message, message.previous_index + len(message.entries))
        else:
            reply = AppendReply(self.adopted.reign, 0, message.previous_index or 1, base, reign)
            self.disk.send(self.adopted.primary, reply)

    def diverge(self, message: Append, index: int) -> None:
        """What is committed here at `index` is not what the primary has there. With async that is what may
        be lost; with sync it cannot be."""
        primary, commit = self.adopted.primary, self.log.commit
        if self.sync:
            raise self.disk.history.contradicted(
                f"entry {index} is committed, but is another for the primary {primary}: "
                "a view was given whose primary was not a member, or caught up, in the one before"
            )
        self.diverged = True
        self.disk.history.remember("diverged", index, commit, "primary", primary)
        self.note("primary_backup.diverged", index=index, applied=commit, primary=primary)
        self.plead_divergence(message)

    def plead_divergence(self, message: Append) -> None:
        """Ask for a snapshot: what was applied cannot be taken back entry by entry."""
        reply = AppendReply(self.adopted.reign, 0, message.previous_index or 1, diverged=True)
        self.disk.send(self.adopted.primary, reply)

    def known(self) -> bool:
        """Whether all that is applied here is known to be in the primary's history. An async primary may
        have been promoted without the last of it."""
        return self.sync or (self.log.matched >= self.log.commit and not self.diverged)

    def wants(self, message: InstallSnapshot) -> bool:
        """Whether it brings anything, or replaces what has to go. With async what is applied here may be of
        another history, unless this log holds the very entry the snapshot stands at."""
        log = self.log
        if self.diverged:
            return True  # Wherever it stands: below what differs, it takes back what has to go.
        if log.term(message.index) == message.last_term:
            log.matched = max(log.matched, message.index)
        return message.index > (log.commit if self.sync else log.matched)

    def install(self, arriving: Arriving, last: SnapshotChunk) -> None:
        """Swap the state machine over, once the journal knows under which view and why. With async
        something may be taken back wherever this log was not found to be the primary's: below its base
        there may be nothing left to compare."""
        log, disk = self.log, self.disk
        unknown = not self.sync and log.matched < log.commit
        self.replaces = unknown or self.diverged or arriving.index <= log.commit
        self.last_needs = disk.hard_state_written
        if self.replaces:
            disk.write(replacing_record(arriving.index, arriving.term))
            self.last_needs = disk.written
        self.last = SnapshotWrite(last, self.replaces)
        self.release()

    def release(self) -> None:
        """Hand the last chunk over if what it waits for is durable."""
        if self.last is not None and self.disk.synced >= self.last_needs:
            self.disk.effects.snapshot.append(self.last)
            self.last = None
