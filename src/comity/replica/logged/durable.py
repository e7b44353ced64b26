"""The log of one replica with its books: what is on disk, what is the leader's too, what is committed."""

from __future__ import annotations

from collections import deque

from comity.replica.effects import Committed, Record
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES, Log, size_of
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import base_record, entry_record


class DurableLog(Log):
    """base <= commit <= last, and what is dropped, changed or added is written down."""

    __slots__ = (
        "commit",
        "compacted",
        "disk",
        "durable",
        "matched",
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
        """The highest index known to be committed. The state machine was given everything up to it."""
        self.matched = applied
        """The log is known to equal the leader's up to here, durable or not."""
        self.durable = self.last
        """The log is durable up to here."""
        self.compacted = min(recorded_base, self.base)
        """The highest base whose record is durable."""
        self.uncommitted_bytes = sum(map(size_of, self.after(applied)))
        self.unsynced: deque[tuple[int, int]] = deque()
        """(the value of `disk.written` that makes them durable, last index) of entries written."""
        self.unsynced_bases: deque[tuple[int, int]] = deque()

    # -- entries

    def write(self, entries: list[Entry]) -> None:
        """Put entries at the end, here and on disk."""
        held, records = self.entries, self.disk.effects.write
        index, size_bytes = self.last, 0
        for entry in entries:
            index += 1
            held.append(entry)
            records.append(entry_record(index, entry))
            size_bytes += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self.last, self.last_term = index, entries[-1].term
        self.size_bytes += size_bytes
        self.uncommitted_bytes += size_bytes
        self.disk.written += len(entries)
        self.unsynced.append((self.disk.written, index))

    def holds(self, index: int, term: int) -> bool:
        """Whether the entry there is the one of that term. What lies below the base is committed, and so
        the same everywhere."""
        if index == self.last:
            return self.last_term == term
        return index < self.base or self.term(index) == term

    def take_over(self, previous: int, entries: list[Entry]) -> int:
        """Put in the log what it does not hold of the entries after `previous`, in place of what it has
        there; the index of the first of these, 0 where there is none."""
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
        """The position of the first entry that the log lacks or holds with another term. Entries it holds
        stay, for these may come from an old Append."""
        if previous == self.last:
            return 0
        for position, entry in enumerate(entries, 1):
            if self.term(previous + position) != entry.term:
                return position - 1
        return len(entries)

    def give_up(self, index: int) -> None:
        """Drop the entry at `index` and all after it: the leader has others there.

        Raises `Contradiction` where one of them is committed.
        """
        history = self.disk.history
        if index <= self.commit:
            raise history.contradicted(f"asked to drop entry {index}, but {self.commit} is committed")
        history.remember("truncate", index, self.last)
        self.truncate(index)
        self.uncommitted_bytes = sum(map(size_of, self.after(self.commit)))
        self.durable = min(self.durable, index - 1)
        self.matched = min(self.matched, index - 1)
        if self.unsynced and self.unsynced[-1][1] >= index:
            self.unsynced = deque((number, min(last, index - 1)) for number, last in self.unsynced)

    def hint(self, index: int, term: int) -> tuple[int, int]:
        """(index, term) of the last entry here that may be the leader's too, where its entry at `index` is
        not: so the leader skips whole terms (Raft 5.3).

        Raises `Contradiction` where the entry here is committed.
        """
        if index <= self.commit:
            what = f"entry {index} is committed, but is another for the leader"
            raise self.disk.history.contradicted(what)
        at = self.last_at_or_below(index, term)
        self.disk.history.remember("reject", index, term, "hint", at)
        return at, self.term(at)

    def commit_to(self, index: int) -> None:
        """Entries up to `index` will never change: hand them to the state machine."""
        commit, base = self.commit, self.base
        if not base <= commit < index <= self.last:
            raise self.disk.history.broken(
                f"entries {commit + 1} to {index} are to be applied, but the log holds ({base}, {self.last}]"
            )
        apply = self.disk.effects.apply
        for entry in self.entries[commit - base : index - base]:
            commit += 1
            apply.append(Committed(commit, entry.term, entry.kind, entry.payload))
            self.uncommitted_bytes -= len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self.commit = index

    # -- the base

    def write_base(self, record: Record | None = None) -> None:
        """Write down where the log starts now. Where that is lower than before, nothing above it may be
        dropped from the journal any more."""
        self.compacted = min(self.compacted, self.base)
        bases = self.unsynced_bases
        while bases and bases[-1][1] > self.base:
            bases.pop()
        self.disk.write(record or base_record(self.base, self.base_term))
        bases.append((self.disk.written, self.base))

    def checkpoint(self) -> list[Record]:
        """What a new journal segment holds of the base."""
        return [base_record(self.base, self.base_term)] if self.base else []

    def shorten(self, index: int, held: int, keep_bytes: int, most_bytes: int) -> None:
        """The state machine is durable up to `index`: drop entries, but keep `keep_bytes` for replicas a
        little behind, and what comes after `held` up to `most_bytes`."""
        history = self.disk.history
        if index > self.commit:
            raise history.broken(f"told to compact up to {index}, but only {self.commit} is applied")
        floor = self.compactable(index, held, keep_bytes, most_bytes)
        if floor > self.base:
            self.compact(floor)
            self.write_base()
            history.remember("compact", floor)

    def install(self, index: int, term: int, keep: bool = True) -> None:
        """The state machine stands at a snapshot now, and so does the log. It keeps what follows only
        where it holds that very entry (Raft, figure 13)."""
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
        """The first `records` records of this replica are durable."""
        disk = self.disk
        if not disk.synced <= records <= disk.written:
            raise disk.history.broken(f"{records} records durable of {disk.written}, {disk.synced} before")
        disk.synced = records
        unsynced = self.unsynced
        while unsynced and unsynced[0][0] <= records:
            self.durable = max(self.durable, unsynced.popleft()[1])
        bases = self.unsynced_bases
        while bases and bases[0][0] <= records:
            self.compacted = max(self.compacted, bases.popleft()[1])

    def flaw(self) -> str:
        """What contradicts itself at first sight; empty where nothing does."""
        if not self.base <= self.commit <= self.last or self.matched > self.last:
            return f"base {self.base} <= commit {self.commit}, matched {self.matched} <= last {self.last}"
        if (self.uncommitted_bytes == 0) != (self.commit == self.last):
            return f"{self.uncommitted_bytes} bytes uncommitted in ({self.commit}, {self.last}]"
        if self.durable > self.last:
            return f"durable up to {self.durable}, but the log ends at {self.last}"
        if self.unsynced and self.unsynced[0][0] <= self.disk.synced:
            return "entries that are durable wait for their fsync"
        if self.compacted > self.base:
            return f"compacted up to {self.compacted}, but the base is {self.base}"
        return self.disk.flaw() or super().flaw()

    def flaw_within(self) -> str:
        """The same, entry by entry."""
        if self.uncommitted_bytes != sum(map(size_of, self.after(self.commit))):
            return "the uncommitted bytes are not counted right"
        return super().flaw_within()
