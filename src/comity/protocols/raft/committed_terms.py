"""Where each recent term begins in the committed log, remembered beyond compaction and restarts.

A majority that is put back to old copies starts a second history, in other terms (`Elections.next_term`). A
replica that has kept the first one may have the higher last term, so rule 5.4.1 would let it win an election
and overwrite the second. Candidates therefore say where their terms begin, and get no vote from a replica
whose committed entries they lack. Snapshots carry the same list, because their receiver has no log to check.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from comity.protocols.raft.records import TermStarts, term_starts_record
from comity.replica import Record
from comity.replica.logged import DurableLog

MAX_TERMS = 128
"""How many terms are remembered. Histories that parted before those are compared by their logs alone."""


def _has_other_term(starts: TermStarts, index: int, term: int) -> bool:
    """Return True if the log that `starts` describes is known to have another term at `index`."""
    position = bisect_right(starts, index, key=lambda start: start[0])
    return position > 0 and starts[position - 1][1] != term


class CommittedTerms:
    """The starts of one replica's committed terms. Nothing is stored or sent until `is_active`."""

    def __init__(self, log: DurableLog, recovered: TermStarts, is_active: Callable[[], bool]) -> None:
        self._log, self.is_active = log, is_active
        self._starts: TermStarts = ()
        self.latest_term = 0
        """The latest term in which an entry is recorded as committed."""
        self._replace(recovered)

    def _replace(self, starts: TermStarts) -> None:
        self._starts = starts[-MAX_TERMS:]
        if starts:
            self._log.recorded_commit, self.latest_term = starts[-1]

    def _starts_up_to(self, last: int) -> TermStarts:
        """Return the recorded starts, continued with those in the log up to the index `last`."""
        log, starts, term = self._log, list(self._starts), self.latest_term
        if log.base_term > term:  # Compaction may have hidden terms, and the list must have no gap.
            starts, term = [(log.base, log.base_term)], log.base_term
        while (index := log.last_at_or_below(last, term) + 1) <= last:
            term = log.term(index)
            starts.append((index, term))
        return tuple(starts)

    def record(self) -> None:
        """Write the terms that have been committed since the last call to the WAL."""
        log = self._log
        if log.term(log.commit) > self.latest_term and self.is_active():
            self._replace(self._starts_up_to(log.commit))
            log.disk.write(term_starts_record(self._starts))

    def adopt(self, starts: TermStarts) -> None:
        """Take over the leader's list, up to the index of the snapshot that has just been installed."""
        if committed := tuple(start for start in starts if start[0] <= self._log.commit):
            self._replace(committed)
            self._log.disk.write(term_starts_record(self._starts))

    def checkpoint(self) -> Sequence[Record]:
        """Return the record for a new WAL segment, if there is anything to remember."""
        return [term_starts_record(self._starts)] if self._starts else []

    def of_whole_log(self) -> TermStarts:
        """Return the starts of the terms for a peer, including those that are not committed yet."""
        return self._starts_up_to(self._log.last) if self.is_active() else ()

    def are_missing_from(self, starts: TermStarts) -> bool:
        """Return True if a peer's `of_whole_log` shows that it lacks an entry that is committed here."""
        log = self._log
        known = [*self._starts[-1:], (log.commit, log.term(log.commit))]
        return any(_has_other_term(starts, index, term) for index, term in known)
