"""Checks the replies of a run against the guarantees of its keyspace.

One relation serves every mode and level: a call *precedes* another if the later one must have seen it. A read
may not return a write that precedes another write, which in turn precedes the read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from comity.checkers import Recorder
from comity.replica import EVENTUAL, LINEARIZABLE, Guarantees
from comity.simulator.errors import ViolationFound
from comity.simulator.modes.calls import CAUSE, COUNTER, EFFECT, PREFIX, READS, Call

SIBLINGS = "COMITY.SIBLINGS"


@dataclass
class Ledger:
    """All calls of a run, and what is known about their order."""

    max_siblings: int
    """The number of concurrent writes that a key keeps, or 0 if the last writer wins."""
    calls: list[Call] = field(default_factory=list)
    rests_ns: list[int] = field(default_factory=list)
    """The times by which all replicas must have had all acknowledged writes."""
    copies_ns: list[int] = field(default_factory=list)
    """The starts of migrations whose copies a replica may miss, so that it is stale until the next rest."""
    stale_levels: set[str] = field(default_factory=set)
    has_log: bool = False
    """Whether the keyspace has had a log. Its keys expire by the log's clock, which a stale replica lacks."""

    def allow(self, guarantees: Guarantees) -> None:
        """Allow the stale reads of a mode that the keyspace has at some time."""
        self.stale_levels.update(level for level in guarantees.levels if guarantees.at(level).stale)

    def check(self) -> None:
        """Raise `ViolationFound` for the first read whose reply breaks a guarantee."""
        by_key: dict[str, list[Call]] = {}
        for call in self.calls:
            if call.outcome != "fail":
                by_key.setdefault(call.key, []).append(call)
        for read in self.calls:
            if read.outcome != "ok" or read.name not in (*READS, SIBLINGS, "INCR"):
                continue
            calls = [call for call in by_key[read.key] if call.sent_ns < read.replied_ns]
            writes = [
                call for call in calls if self._affects(call, read, calls) and not self._precedes(read, call)
            ]
            if read.name == SIBLINGS:
                problem = self._lost_sibling(read, writes, calls)
            elif read.key.startswith(COUNTER) and read.name != "PEXPIRETIME":
                problem = self._wrong_count(read, writes)
            elif read.key.startswith(PREFIX + LINEARIZABLE):
                continue  # The linearizability checker has these keys.
            else:
                problem = self._wrong_value(read, writes, calls)
            if problem:
                raise ViolationFound("data", f"{read} {problem}", read.node)

    def _affects(self, call: Call, read: Call, calls: list[Call]) -> bool:
        if call.name in (*READS, SIBLINGS):
            return False
        if call.name == "PEXPIREAT":
            return read.name == "PEXPIRETIME" and call.reply != 0
        if read.name == "PEXPIRETIME":
            return call.name == "DEL" or (call.name == "HSET" and self._creates_key(call, calls))
        return call.name == "DEL" or read.words[2:] in ((), call.words[2:3])

    def _creates_key(self, write: Call, calls: list[Call]) -> bool:
        """Return whether an HSET must have found no key, so that the hash has no TTL."""
        deletes = [call for call in calls if call.name == "DEL" and self._precedes(call, write)]
        others = [call for call in calls if call.name == "HSET" and call is not write]
        return all(any(self._precedes(other, delete) for delete in deletes) for other in others)

    def _precedes(self, first: Call, second: Call) -> bool:
        if first.outcome != "ok":
            return False
        if first.session == second.session and first.level != EVENTUAL:
            return first.number < second.number
        may_be_disjoint = first.quorum or second.quorum  # EXPLAIN describes only the keyspace's quorums.
        is_fresh = self.stale_levels.isdisjoint((first.level, second.level)) and not may_be_disjoint
        if is_fresh and (second.name in READS or not self.max_siblings):
            return first.replied_ns < second.sent_ns
        is_local = second.name in READS and second.level in self.stale_levels
        copies_ns = [each for each in self.copies_ns if each < second.sent_ns and is_local]
        written_ns = max([first.replied_ns, *copies_ns])
        return any(written_ns < rest_ns <= second.sent_ns for rest_ns in self.rests_ns)

    def _wrong_value(self, read: Call, writes: list[Call], calls: list[Call]) -> str:
        seen = [write for write in writes if self._precedes(write, read)]
        if read.key == CAUSE:
            effects = self._effects_seen_before(read)
            seen += [write for write in writes if any(self._precedes(write, each) for each in effects)]
        if read.name in ("GET", "HGET") and read.level != EVENTUAL:  # These values are unique.
            values = {
                call.reply
                for call in calls
                if call.words == read.words and call.level == read.level and self._precedes(call, read)
            }
            seen += [write for write in writes if _value_of(write) in values - {None}]
        value = None if read.reply in (0, -1, -2) else read.reply
        if value is None and not seen:
            return ""
        missed = seen if value is None else []
        clock_ns = read.sent_ns
        if self.has_log and read.level in self.stale_levels:
            clock_ns = max(rest_ns for rest_ns in self.rests_ns if rest_ns <= read.sent_ns)
        for source in (write for write in writes if _may_show(write, read, value, clock_ns)):
            missed = [write for write in seen if self._replaces(write, source, calls)]
            if not missed:
                return ""
        return f"misses {missed[-1]}" if missed else "returns an expired or unwritten value"

    def _effects_seen_before(self, read: Call) -> list[Call]:
        calls = [call for call in self.calls if call.key == EFFECT]
        values = {call.reply for call in calls if call.name == "GET" and self._precedes(call, read)}
        return [call for call in calls if call.name == "SET" and _value_of(call) in values]

    def _replaces(self, write: Call, earlier: Call, calls: list[Call]) -> bool:
        """Return whether `write` must hide `earlier` from a read.

        With siblings, a session's context may be as old as its first call. What that has missed remains, and
        shows again when the newer values are deleted.
        """
        if self.max_siblings:
            write = next(call for call in calls if call.session == write.session)
        return self._precedes(earlier, write)

    def _wrong_count(self, read: Call, writes: list[Call]) -> str:
        least = sum(write is read or self._precedes(write, read) for write in writes)
        return "" if least <= int(read.reply or 0) <= len(writes) else f"must be {least} to {len(writes)}"

    def _lost_sibling(self, read: Call, writes: list[Call], calls: list[Call]) -> str:
        for write in writes if len(writes) <= self.max_siblings else ():
            is_missing = self._precedes(write, read) and _value_of(write) not in read.reply
            if is_missing and not any(_may_have_seen(other, write, calls) for other in writes):
                return f"lacks {write}, which no other writer had read"
        return ""


def _may_have_seen(write: Call, other: Call, calls: list[Call]) -> bool:
    """Return whether `other` can be in the context of `write`. Without a read, that is the replica's."""
    if write.connection == other.connection:
        return other.number < write.number
    reads = [
        call
        for call in calls
        if call.connection == write.connection
        and call.number < write.number
        and (call.name, call.outcome) == ("GET", "ok")
    ]
    return not reads or any(read.reply == _value_of(other) for read in reads)


def _may_show(write: Call, read: Call, value: object, clock_ns: int) -> bool:
    """Return whether `read` can return `value` if it sees `write` last, at `clock_ns` or later."""
    if read.name == "PEXPIRETIME":
        return value == (int(write.words[2]) if write.name == "PEXPIREAT" else None)
    earliest_ns, latest_ns = write.expiry_ns
    if value is None and earliest_ns <= read.replied_ns:
        return True
    return value == _value_of(write) and clock_ns <= latest_ns


def _value_of(write: Call) -> object:
    """Return what a read gets after a write, with None for an absent key or element."""
    return write.words[2] if write.name == "SET" else {"HSET": write.words[-1], "SADD": 1}.get(write.name)


def record_history(recorder: Recorder, calls: Sequence[Call]) -> None:
    """Record calls of one level for its history checker."""
    processes: dict[Call, int] = {}
    events = [(call.sent_ns, True, call) for call in calls] + [
        (call.replied_ns, False, call) for call in calls
    ]
    sent_together = Counter((call.session, call.sent_ns) for call in calls)
    # A process has one call at a time, so pipelined and indeterminate calls each get their own.
    for time_ns, begins, call in sorted(events, key=lambda event: event[:2]):
        is_strict, is_read = call.level == LINEARIZABLE, call.name == "GET"
        if call.outcome == "fail" or (is_read and call.outcome == "info"):
            continue
        if begins:
            is_alone = is_strict or call.outcome == "info" or sent_together[call.session, call.sent_ns] > 1
            process = processes[call] = recorder.process_of(call if is_alone else call.session)
            name = call.name if is_strict else "read" if is_read else "write"
            value = None if is_read else call.words[2:] if is_strict else call.words[2]
            recorder.invoke(process, name, call.key, value, time_ns=time_ns)
        elif call.outcome == "ok":
            recorder.ok(
                processes[call], call.reply if is_strict or is_read else call.words[2], time_ns=time_ns
            )
