"""A log as its owner's journal brings it back.

The rules of reading back are those of the log itself: a later entry at an index replaces that entry and all
after it; a base (compaction, or a snapshot taken over) drops what is at or below it, and everything where
the log does not hold exactly that entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from comity.replica.core import Recovered
from comity.replica.effects import Record
from comity.replica.errors import UnusableRecord
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry, Natural


class Appended(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """An entry of the log; its index is the record's."""

    term: Natural
    kind: Natural
    payload: bytes


class Base(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The log starts after `index`, whose entry has `term`."""

    index: Natural
    term: Natural


_encode = msgspec.msgpack.Encoder().encode


def entry_record(index: int, entry: Entry) -> Record:
    """The record of an entry."""
    return Record(index, _encode(Appended(entry.term, entry.kind, entry.payload)))


def entry_records(log: Log, most_bytes: int) -> list[Record]:
    """The records of all entries of a log that has no more bytes than that; else none."""
    if log.size_bytes > most_bytes:
        return []
    return [entry_record(index, entry) for index, entry in enumerate(log.entries, log.base + 1)]


def base_record(index: int, term: int) -> Record:
    """The record of a compaction point."""
    return Record(0, _encode(Base(index, term)))


class LogRecovery:
    """The log as its records build it."""

    def __init__(self) -> None:
        self.log = Log()
        self.known = True
        """Whether the base's term is known."""
        self.recorded = (0, 0)
        """The highest base among the records. Where the log's own is another, that must be written before
        anything else is."""

    def read(self, recovered: Recovered, decode: Callable[[bytes], Any], protocol: str) -> Iterator[Any]:
        """Go through the records; yields those that are not the log's own.

        At the end the log is fitted to the durable state machine. Raises `UnusableRecord` for bytes that are
        no record, and where entries between the state machine and the log are missing.
        """
        for position, record in enumerate(recovered.records):
            try:
                body = decode(record.data)
            except msgspec.DecodeError as error:
                raise UnusableRecord(f"record {position} is not one of {protocol}'s: {error}") from None
            match body:
                case Appended():
                    self.entry(record.index, Entry(body.term, body.kind, body.payload))
                case Base():
                    self.base(body.index, body.term)
                case _:
                    yield body
        self.fit(recovered.applied, recovered.applied_term)

    def entry(self, index: int, entry: Entry) -> None:
        """An entry's record comes next."""
        log = self.log
        if index <= log.base and self.known:
            return  # a base that was written first covers it
        if index > log.last + 1 or index <= log.base:
            # What lies between was compacted and its segments removed; a base or the state
            # machine must cover it, which `fit` sees to.
            log.reset(index - 1, 0)
            self.known = False
        elif index <= log.last:
            log.truncate(index)
        log.append(entry)

    def base(self, index: int, term: int) -> None:
        """A base's record comes next."""
        self.recorded = max(self.recorded, (index, term))
        self._rebase(index, term)

    def _rebase(self, index: int, term: int) -> None:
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
        """Fit the log to the durable state machine.

        The state machine may be ahead of the log: a snapshot was taken over and the crash came before its
        record, or it was flushed before the journal was. Its position is committed, so the log then starts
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
