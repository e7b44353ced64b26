"""A backup's handling of entries and snapshots, including divergence from the primary.

In async mode, a replica may have applied entries that the new primary lacks. It then needs a snapshot,
possibly at a lower index than it has applied. The last chunk is installed only after a `Replacing` record is
durable. Otherwise a crash would leave a state machine behind the start of the log, which looks like a lost
disk.
"""

from collections.abc import Callable

from comity.protocols.primary_backup.messages import Append, AppendReply, InstallSnapshot, SnapshotReply
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.records import replacing_record
from comity.protocols.primary_backup.view_state import ViewState
from comity.replica import SnapshotChunk, SnapshotWrite
from comity.replica.logged import DurableLog, IncomingSnapshot, PartialSnapshot


class IncomingHistory(IncomingSnapshot):
    """The receiving side of replication on a backup, which also detects divergence."""

    def __init__(
        self,
        log: DurableLog,
        adopted: ViewState,
        options: PrimaryBackupOptions,
        log_event: Callable[..., None],
    ) -> None:
        super().__init__(log.disk, SnapshotReply)
        self.log, self.view_state, self.log_event = log, adopted, log_event
        self.sync = options.sync
        """Whether the group replicates synchronously."""
        self.diverged = False
        """Whether an applied entry is missing from the primary's log. Only a snapshot can repair that."""
        self.replaces_history = False
        """Whether the snapshot being installed may roll back applied entries."""
        self.held_last_chunk: SnapshotWrite | None = None
        """The snapshot's last chunk, held back until the WAL records that must precede it are durable."""
        self.records_before_last_chunk = 0
        """The number of WAL records that must be durable before `held_last_chunk` is released."""

    def merge_entries(self, message: Append) -> bool:
        """Merge an Append into the log, overwriting any conflicting uncommitted suffix.

        Returns False, after replying, if the consistency check fails or a committed entry conflicts.
        """
        log = self.log
        previous = max(message.previous_index, log.base)
        held = previous - message.previous_index
        if held > len(message.entries):
            self.on_append_below_base(message)
            return False
        last_term = message.entries[held - 1].term if held else message.previous_term
        entries = message.entries[held:]
        conflict = previous + 1 + log.first_new(previous, entries)
        if log.term(previous) != last_term:
            if previous <= log.commit:
                self.diverge(message, previous)
            else:
                hint = log.hint(previous, last_term)
                self.disk.send(self.view_state.primary, AppendReply(self.view_state.term, 0, previous, *hint))
        elif conflict <= min(log.commit, previous + len(entries)):
            self.diverge(message, conflict)
        else:
            log.take_over(previous, entries)
            log.matched = max(log.matched, previous + len(entries))
            return True
        return False

    def on_append_below_base(self, message: Append) -> None:
        """Handle an Append that lies entirely below our compaction point.

        Terms never decrease along a log, so a term above the base's proves divergence. Otherwise the primary
        is asked to retry at the base.
        """
        base, term = self.log.base, self.log.base_term
        last_term = message.entries[-1].term if message.entries else message.previous_term
        if last_term > term:
            self.diverge(message, message.previous_index + len(message.entries))
        else:
            reply = AppendReply(self.view_state.term, 0, message.previous_index or 1, base, term)
            self.disk.send(self.view_state.primary, reply)

    def diverge(self, message: Append, index: int) -> None:
        """Handle a conflict with the primary's log at the committed `index`.

        In async mode, request a snapshot. In sync mode this violates an invariant, so raise an error.
        """
        primary, commit = self.view_state.primary, self.log.commit
        if self.sync:
            raise self.disk.history.contradicted(
                f"entry {index} is committed, but conflicts with the log of primary {primary}: "
                "the primary was neither a member nor caught up in the previous view"
            )
        self.diverged = True
        self.disk.history.remember("diverged", index, commit, "primary", primary)
        self.log_event("primary_backup.diverged", index=index, applied=commit, primary=primary)
        self.request_snapshot(message)

    def request_snapshot(self, message: Append) -> None:
        """Request a snapshot, because applied entries cannot be undone one by one."""
        reply = AppendReply(self.view_state.term, 0, message.previous_index or 1, diverged=True)
        self.disk.send(self.view_state.primary, reply)

    def applied_matches_primary(self) -> bool:
        """Return True if all applied entries are known to be in the primary's log.

        An async primary may have been promoted without the most recent ones.
        """
        return self.sync or (self.log.matched >= self.log.commit and not self.diverged)

    def needs_snapshot(self, message: InstallSnapshot) -> bool:
        """Return True if the snapshot is ahead of this replica, or may replace diverged state."""
        log = self.log
        if self.diverged:
            return True  # Even an older snapshot helps: it rolls back the diverged entries.
        if log.term(message.index) == message.last_term:
            log.matched = max(log.matched, message.index)
        return message.index > (log.commit if self.sync else log.matched)

    def install(self, arriving: PartialSnapshot, last: SnapshotChunk) -> None:
        """Hold back the snapshot's last chunk until the view is durable.

        If the snapshot may roll back applied entries, a `Replacing` WAL record must be durable first too.
        """
        log, disk = self.log, self.disk
        # In async mode, applied entries that were never matched may have diverged. Compacted ones can no
        # longer be compared, so assume that they have.
        unknown = not self.sync and log.matched < log.commit
        self.replaces_history = unknown or self.diverged or arriving.index <= log.commit
        self.records_before_last_chunk = disk.hard_state_written
        if self.replaces_history:
            disk.write(replacing_record(arriving.index, arriving.term))
            self.records_before_last_chunk = disk.written
        self.held_last_chunk = SnapshotWrite(last, self.replaces_history)
        self.release_last_chunk()

    def release_last_chunk(self) -> None:
        """Pass the snapshot's last chunk to the node for installation, if the WAL records that it waits for
        are durable.
        """
        if self.held_last_chunk is not None and self.disk.synced >= self.records_before_last_chunk:
            self.disk.effects.snapshot.append(self.held_last_chunk)
            self.held_last_chunk = None
