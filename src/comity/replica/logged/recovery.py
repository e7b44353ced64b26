"""Recovery of a log from its WAL records.

An entry record replaces the entry at its index and all later ones. A base record (from compaction or a
snapshot) drops the entries up to its index, or all entries if the log does not contain that exact entry.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from comity.replica.core import Recovered
from comity.replica.effects import Record
from comity.replica.errors import UnusableRecord
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry, Natural


class Appended(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The WAL record of a log entry. The index is stored in the enclosing `Record`."""

    term: Natural
    kind: Natural
    payload: bytes


class Base(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The WAL record of a compaction point: the log starts after the entry (index, term)."""

    index: Natural
    term: Natural


encode_record = msgspec.msgpack.Encoder().encode


def entry_record(index: int, entry: Entry) -> Record:
    """Return the WAL record of a log entry."""
    return Record(index, encode_record(Appended(entry.term, entry.kind, entry.payload)))


def entry_records(log: Log, most_bytes: int) -> list[Record]:
    """Return the WAL records of all entries in `log`, or an empty list if it exceeds `most_bytes`."""
    if log.size_bytes > most_bytes:
        return []
    return [entry_record(index, entry) for index, entry in enumerate(log.entries, log.base + 1)]


def base_record(index: int, term: int) -> Record:
    """Return the WAL record of a compaction point."""
    return Record(0, encode_record(Base(index, term)))


class LogRecovery:
    """Rebuilds a log by replaying WAL records."""

    def __init__(self) -> None:
        self.log = Log()
        self.known = True
        """Whether the term of the entry just before the recovered log is known. It is not after a gap in the
        WAL's entries, until a compaction record or the state machine supplies it.
        """
        self.recorded = (0, 0)
        """The highest compaction point (index, term) found in the WAL. If the recovered log starts elsewhere,
        its new compaction point must be written before any other record.
        """

    def read(self, recovered: Recovered, decode: Callable[[bytes], Any], protocol: str) -> Iterator[Any]:
        """Replay the log's records and yield the others, then reconcile the log with the state machine.

        Raises `UnusableRecord` if a record is malformed, or if entries are missing between the state machine
        and the log.
        """
        for position, record in enumerate(recovered.records):
            try:
                body = decode(record.data)
            except msgspec.DecodeError as error:
                raise UnusableRecord(f"record {position} is not a valid {protocol} record: {error}") from None
            match body:
                case Appended():
                    self.entry(record.index, Entry(body.term, body.kind, body.payload))
                case Base():
                    self.base(body.index, body.term)
                case _:
                    yield body
        self.fit(recovered.applied, recovered.applied_term)

    def entry(self, index: int, entry: Entry) -> None:
        """Replay an entry record."""
        log = self.log
        if index <= log.base and self.known:
            return  # An earlier base record covers this entry.
        if index > log.last + 1 or index <= log.base:
            # The entries in between were compacted and their segments deleted. `fit` verifies that a base
            # record or the state machine covers the gap.
            log.reset(index - 1, 0)
            self.known = False
        elif index <= log.last:
            log.truncate(index)
        log.append(entry)

    def base(self, index: int, term: int) -> None:
        """Replay the WAL record of a compaction point."""
        self.recorded = max(self.recorded, (index, term))
        self._rebase(index, term)

    def _rebase(self, index: int, term: int) -> None:
        """Make the log start after (index, term), unless it starts later. Keep the later entries unless they
        may conflict with that entry.
        """
        log = self.log
        if index < log.base:
            return
        if log.base < index <= log.last and log.term(index) == term:
            log.compact(index)
        elif index != log.base or (self.known and log.base_term != term):
            log.reset(index, term)
        else:
            log.base_term = term
            if not log.entries:
                log.last_term = term
        self.known = True

    def fit(self, applied: int, applied_term: int) -> None:
        """Reconcile the log with the position of the durable state machine.

        The state machine may be ahead, if the crash came between installing a snapshot and writing its
        record, or if it was flushed before the WAL. Its position is committed, so the log then restarts
        there.
        """
        log = self.log
        if applied < log.base:
            raise UnusableRecord(
                f"the state machine is durable up to {applied}, but the log starts after {log.base}: the "
                "entries in between are missing"
            )
        if applied == log.base:
            if self.known and log.base_term != applied_term:
                raise UnusableRecord(
                    f"entry {applied} has term {log.base_term} in the log and {applied_term} in the "
                    "state machine"
                )
            self._rebase(applied, applied_term)
        elif applied <= log.last and log.term(applied) == applied_term:
            if not self.known:
                log.compact(log.base + 1)
        else:
            log.reset(applied, applied_term)
