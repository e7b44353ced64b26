"""A replica's log together with its durable, matched and commit indexes."""

from collections import deque

from comity.replica.effects import Committed, Record
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES, Log, size_of
from comity.replica.logged.messages import Append, Entry
from comity.replica.logged.recovery import Appended, base_record, encode_record


class DurableLog(Log):
    """A log that records every change in the WAL.

    Invariant: base <= commit <= last, where `base` is the last compacted index. `unsynced_bases` holds
    (`disk.written` after the record, compaction index) for each compaction record that awaits an fsync.
    """

    __slots__ = (
        "commit",
        "compacted",
        "disk",
        "durable",
        "matched",
        "recorded_commit",
        "uncommitted_bytes",
        "unsynced",
        "unsynced_bases",
    )

    def __init__(self, recovered: Log, applied: int, recorded_base: int, disk: DurabilityTracker) -> None:
        super().__init__(recovered.base, recovered.base_term)
        self.entries, self.size_bytes = recovered.entries, recovered.size_bytes
        self.last, self.last_term = recovered.last, recovered.last_term
        self.disk = disk
        self.commit = applied
        """The highest index known to be committed. All entries up to it were handed to the state machine."""
        self.recorded_commit = 0
        """An index that the WAL records as committed. After a restart it can be above `commit`."""
        self.matched = applied
        """The highest index up to which the log is known to match the leader's, durable or not."""
        self.durable = self.last
        """The highest index that is durable on this replica."""
        self.compacted = min(recorded_base, self.base)
        """The highest compaction index whose WAL record is durable."""
        self.uncommitted_bytes = sum(map(size_of, self.after(applied)))
        self.unsynced: deque[tuple[int, int]] = deque()
        """For each batch of entries that awaits an fsync: (the count of WAL records written including the
        batch, the batch's last log index).
        """
        self.unsynced_bases: deque[tuple[int, int]] = deque()

    # -- entries

    def write(self, entries: list[Entry]) -> None:
        """Append entries, of which there must be at least one, to the log and queue their WAL records."""
        for entry in entries:
            record = self.write_one(entry)
            self.disk.effects.write.append(Record(self.last, record))
        self.await_last()

    def write_one(self, entry: Entry) -> bytes:
        """Append an entry, and return its WAL record, which the caller must write. It must then call
        `all_persisted` or `await_last`.
        """
        size_bytes = len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self.entries.append(entry)
        self.last += 1
        self.last_term = entry.term
        self.size_bytes += size_bytes
        self.uncommitted_bytes += size_bytes
        self.disk.written += 1
        return encode_record(Appended(entry.term, entry.kind, entry.payload))

    def await_last(self) -> None:
        """Record that the entries from `write_one` are not durable yet."""
        self.unsynced.append((self.disk.written, self.last))

    def ends_with(self, index: int, term: int) -> bool:
        """Return True if the last entry has `index` and `term`."""
        return index == self.last and term == self.last_term

    def holds(self, index: int, term: int) -> bool:
        """Return True if the entry at `index` has `term`. Compacted entries are committed, so they match."""
        if index >= self.last:
            return self.ends_with(index, term)
        return index < self.base or self.term(index) == term

    def conflicts_with(self, index: int, term: int) -> bool:
        """Return True if a log that has `term` at `index` must lack an entry that is committed here."""
        if index < self.base:
            return term > self.base_term
        return term != self.term(index) if index <= self.commit else term < self.term(self.commit)

    def check_entry(self, index: int, term: int) -> None:
        """Raise `Contradiction` if the leader's entry of `term` at `index` conflicts with committed ones."""
        if self.conflicts_with(index, term):
            what = f"entry {self.commit} is committed, but conflicts with the leader's entry {index}"
            raise self.disk.history.contradicted(what)

    def check_compacted(self, message: Append) -> None:
        """Like `check_entry`, for the part of an Append that is compacted here, which `holds` skips."""
        compacted = message.entries[: self.base - message.previous_index]
        term = compacted[-1].term if compacted else message.previous_term
        self.check_entry(message.previous_index + len(compacted), term)

    def take_over(self, previous: int, entries: list[Entry]) -> int:
        """Merge the leader's `entries`, which follow index `previous`, overwriting any conflicting suffix.

        Returns the first index written, or 0 if the log already had all of them.
        """
        if previous < self.base:
            entries = entries[self.base - previous :]
            previous = self.base
        new = self.first_new(previous, entries)
        if new == len(entries):
            return 0
        first = previous + 1 + new
        if first <= self.last:
            self.give_up(first)
        self.write(entries[new:] if new else entries)
        return first

    def first_new(self, previous: int, entries: list[Entry]) -> int:
        """Return the offset in `entries` of the first one that is missing or has a conflicting term.

        Matching entries must be kept: a delayed Append must not truncate the entries that follow it.
        """
        if previous == self.last:
            return 0
        for position, entry in enumerate(entries, 1):
            if self.term(previous + position) != entry.term:
                return position - 1
        return len(entries)

    def give_up(self, index: int) -> None:
        """Truncate the log from `index` on, because it conflicts with the leader's.

        Raises `Contradiction` if that would drop a committed entry.
        """
        history = self.disk.history
        if index <= (commit := max(self.commit, self.recorded_commit)):
            raise history.contradicted(f"asked to drop entry {index}, but {commit} is committed")
        history.remember("truncate", index, self.last)
        self.truncate(index)
        self.uncommitted_bytes = sum(map(size_of, self.after(self.commit)))
        self.durable = min(self.durable, index - 1)
        self.matched = min(self.matched, index - 1)
        if self.unsynced and self.unsynced[-1][1] >= index:
            # An fsync of the truncated entries must not mark their replacements as durable.
            self.unsynced = deque((number, min(last, index - 1)) for number, last in self.unsynced)

    def hint(self, index: int, term: int) -> tuple[int, int]:
        """Return the last (index, term) that may match the leader's log, given a mismatch at `index`.

        This lets the leader skip whole terms (Raft 5.3). Raises `Contradiction` if `index` is committed.
        """
        if index <= self.commit:
            what = f"entry {index} is committed, but conflicts with the leader's log"
            raise self.disk.history.contradicted(what)
        at = self.last_at_or_below(index, term)
        self.disk.history.remember("reject", index, term, "hint", at)
        return at, self.term(at)

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index` and emit the newly committed entries for applying."""
        if not self.base <= self.commit < index <= self.last:
            raise self.disk.history.broken(
                f"entries {self.commit + 1} to {index} are to be applied, "
                f"but the log holds ({self.base}, {self.last}]"
            )
        while self.commit < index:
            self.disk.effects.apply.append(self.commit_next())

    def commit_next(self) -> Committed:
        """Commit one more entry, and return it instead of emitting it."""
        entry = self.entries[self.commit - self.base]
        self.commit = index = self.commit + 1
        self.uncommitted_bytes -= len(entry.payload) + ENTRY_OVERHEAD_BYTES
        return Committed(index, entry.term, entry.kind, entry.payload)

    # -- compaction

    def write_base(self, record: Record | None = None) -> None:
        """Write the compaction point (`base`, the last compacted index) to the WAL.

        If it has moved backwards, `compacted` is lowered too, so that the WAL keeps the records above it.
        """
        self.compacted = min(self.compacted, self.base)
        bases = self.unsynced_bases
        while bases and bases[-1][1] > self.base:
            bases.pop()
        self.disk.write(record or base_record(self.base, self.base_term))
        bases.append((self.disk.written, self.base))

    def checkpoint(self) -> list[Record]:
        """Return the compaction point's record for a new WAL segment, if anything was compacted."""
        return [base_record(self.base, self.base_term)] if self.base else []

    def shorten(self, index: int, held: int, keep_bytes: int, most_bytes: int) -> None:
        """Compact the log up to at most `index`, where the state machine is durable.

        At least `keep_bytes` of entries are kept. Entries after index `held`, which followers still need, are
        dropped only while the log exceeds `most_bytes`.
        """
        history = self.disk.history
        if index > self.commit:
            raise history.broken(f"asked to compact up to {index}, but only {self.commit} is applied")
        floor = self.compactable(index, held, keep_bytes, most_bytes)
        if floor > self.base:
            self.compact(floor)
            self.write_base()
            history.remember("compact", floor)

    def install(self, index: int, term: int, keep: bool = True) -> None:
        """Move the start of the log to an installed snapshot at (index, term).

        Later entries survive only if `keep` is set and the log has that same entry (Raft, figure 13).
        """
        self.disk.history.remember("snapshot installed", index, term)
        if keep and self.term(index) == term:
            self.compact(index)
        else:
            self.reset(index, term)
            self.unsynced.clear()
            self.durable = index
            self.matched = min(self.matched, index)
        self.durable = max(self.durable, index)
        self.commit = index
        self.uncommitted_bytes = self.size_bytes

    # -- durability

    def persisted(self, records: int) -> None:
        """Advance the durable log index and the durable compaction index, now that the first `records` WAL
        records written since the start have been synced.
        """
        disk = self.disk
        if not disk.synced <= records <= disk.written:
            raise disk.history.broken(
                f"invalid sync: {records} records durable of {disk.written} written, previously {disk.synced}"
            )
        if records == disk.written:
            self.all_persisted()
            return
        disk.synced = records
        unsynced = self.unsynced
        while unsynced and unsynced[0][0] <= records:
            self.durable = max(self.durable, unsynced.popleft()[1])
        while self.unsynced_bases and self.unsynced_bases[0][0] <= records:
            self.compacted = max(self.compacted, self.unsynced_bases.popleft()[1])

    def all_persisted(self) -> None:
        """Record that all WAL records written so far have been synced."""
        self.disk.synced = self.disk.written
        self.durable = self.last
        if self.unsynced:
            self.unsynced.clear()
        while self.unsynced_bases:
            self.compacted = max(self.compacted, self.unsynced_bases.popleft()[1])

    def flaw(self) -> str:
        """Describe a violated invariant that needs no scan of the entries, or return ""."""
        if not self.base <= self.commit <= self.last or self.matched > self.last:
            return (
                f"log indexes are out of order: base {self.base}, commit {self.commit}, "
                f"matched {self.matched}, last {self.last}"
            )
        if (self.uncommitted_bytes == 0) != (self.commit == self.last):
            return f"wrong size {self.uncommitted_bytes} for uncommitted entries ({self.commit}, {self.last}]"
        if self.durable > self.last:
            return f"durable up to {self.durable}, but the log ends at {self.last}"
        if self.unsynced and self.unsynced[0][0] <= self.disk.synced:
            return "durable entries are still marked as unsynced"
        if self.compacted > self.base:
            return f"compacted up to {self.compacted}, but the base is {self.base}"
        return self.disk.flaw() or super().flaw()

    def flaw_within(self) -> str:
        """Scan the entries and describe a violated invariant, or return ""."""
        if self.uncommitted_bytes != sum(map(size_of, self.after(self.commit))):
            return "the count of uncommitted bytes is wrong"
        return super().flaw_within()
