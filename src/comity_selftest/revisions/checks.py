"""Checks a finished run against the model.

The revisions order all changes, so there is no order to search for. One watcher's events give the data of
each revision. Every revision must then be the work of exactly one request or lease, and every reply must fit
the revision that it names.
"""

from bisect import bisect_left
from collections import Counter
from itertools import accumulate

from comity.simulator.errors import ViolationFound
from comity.units import MILLISECOND_NS
from comity_selftest.revisions.leases import Leases
from comity_selftest.revisions.ledger import FIRST_REVISION, OK, REJECTED, UNKNOWN, Call, Ledger, Watch
from comity_selftest.revisions.model import (
    Contents,
    Delete,
    Execution,
    Put,
    Range,
    State,
    Txn,
    after,
    deletion_of,
)

_WRITES = (Put, Delete, Txn)
CLOCK_ERROR_NS = 300 * MILLISECOND_NS
"""How far the true clocks of the nodes may differ. A grace ends by the log's time."""


class Checks:
    """The checks of one ledger, whose events reach the last revision. `counts` has what they have met."""

    def __init__(self, ledger: Ledger, has_true_clocks: bool) -> None:
        self.counts: Counter[str] = Counter()
        self._ledger, self._leases = ledger, Leases(ledger, has_true_clocks)
        self._states: dict[int, State] = {FIRST_REVISION: {}}
        for revision, events in ledger.events.items():
            self._states[revision] = after(self._states[revision - 1], events)
        answered = sorted((call.ended_ns, call.revision) for call in ledger.calls if call.revision)
        self._times_ns = [ended_ns for ended_ns, _ in answered]
        self._highest = list(accumulate((revision for _, revision in answered), max))
        """The highest revision that any client had seen at each of the `_times_ns`."""
        self._compactions = [call for call in ledger.named("COMPACT") if call.outcome != REJECTED]
        self._certain_grace_ns = ledger.grace_ns - CLOCK_ERROR_NS if has_true_clocks else 0
        self._authors: dict[int, Call] = {}

    def run(self) -> None:
        """Raise `ViolationFound` for the first call or revision that does not fit."""
        for call in self._ledger.calls:
            self._check_header(call)
        for call in self._ledger.calls:
            if call.outcome == REJECTED:
                self._check_rejection(call)
            elif call.revision:
                self._check_reply(call)
        self._explain_revisions()

    def check_copy(self, what: str, copy: Contents, from_ns: int, to_ns: int) -> None:
        """After `run`, raise `ViolationFound` unless a copy has the map of some time in a span."""
        first = self._seen_before(from_ns)
        later = [revision for revision, call in self._authors.items() if call.sent_ns > to_ns]
        revisions = range(first, min(later, default=self._ledger.last_revision + 1))
        if not any(self._states[at] == copy.state for at in revisions if copy.revision in (0, at)):
            detail = f"{what} has none of the revisions {first} to {revisions.stop - 1}, but {copy}"
            raise ViolationFound("revision", detail)
        if orphans := [each for each in copy.state.values() if each.lease and each.lease not in copy.leases]:
            raise ViolationFound("lease", f"{what} has {orphans[0]} without its lease")
        if objection := self._leases.objection_to_copy(copy.leases, from_ns, to_ns):
            raise ViolationFound("lease", f"{what} {objection}")

    def _seen_before(self, time_ns: int) -> int:
        position = bisect_left(self._times_ns, time_ns)
        return self._highest[position - 1] if position else FIRST_REVISION

    def _first_seen_ns(self, revision: int) -> int:
        return self._times_ns[bisect_left(self._highest, revision)]

    def _check_header(self, call: Call) -> None:
        if 0 < call.revision < (seen := self._seen_before(call.sent_ns)):
            raise ViolationFound("revision", f"{call} got revision {call.revision} after a reply with {seen}")
        if call.revision > self._ledger.last_revision:
            raise ViolationFound("revision", f"{call} got revision {call.revision}, which is lost")

    # -- replies

    def _check_reply(self, call: Call) -> None:
        request = call.request
        if isinstance(request, Watch):
            self._check_events(call, request)
        elif isinstance(request, Range):
            self._check_range(call, request)
        elif request is not None:
            self._check_write(call, request)
        elif call.name == "COMPACT":
            self.counts["compaction at the current revision"] += call.number == call.revision
        elif call.name == "REVOKE" or (call.name == "RENEW" and not call.reply[1]):
            self._check_end(call.number, call.ended_ns, call.revision)

    def _check_range(self, call: Call, request: Range) -> None:
        revision = request.revision or call.revision
        if revision > call.revision:
            raise ViolationFound("revision", f"{call} has read the future at revision {call.revision}")
        if self._is_compacted(revision, call):
            raise ViolationFound("revision", f"{call} has read a compacted revision")
        expected = Execution(request, self._states[revision], call.revision).reply
        if call.reply != expected:
            raise ViolationFound("revision", f"{call} got {call.reply}, and not {expected}")
        self.counts["past range" if revision < call.revision else "range"] += 1

    def _check_write(self, call: Call, request: Put | Delete | Txn) -> None:
        revision = call.revision
        idle = Execution(request, self._states[revision], revision)
        if not idle.events and idle.reply == call.reply:
            return
        done = Execution(request, self._states.get(revision - 1, {}), revision - 1)
        if done.reply != call.reply:
            raise ViolationFound("revision", f"{call} got {call.reply}, and not {done.reply}")
        if done.events != (events := self._ledger.events.get(revision)):
            raise ViolationFound("watch", f"{call} has the events {events}, and not {done.events}")
        if self._authors.setdefault(revision, call) is not call:
            raise ViolationFound("revision", f"{call} and {self._authors[revision]} share a revision")
        if revision <= self._seen_before(call.sent_ns):
            raise ViolationFound("revision", f"{call} got revision {revision}, which had been seen before")
        self.counts["write"] += 1

    def _check_events(self, call: Call, watch: Watch) -> None:
        _, through, _, events = call.reply
        if not watch.start - 1 <= through <= call.revision:
            raise ViolationFound("watch", f"{call} claims to be complete through revision {through}")
        revisions = range(watch.start, through + 1)
        expected = [
            list(pair) for at in revisions for pair in self._ledger.events[at] if watch.span.has(pair.name)
        ]
        if [each[:6] for each in events] != expected:
            raise ViolationFound("watch", f"from {watch.start}, {call} got {events}, and not {expected}")
        for name, _, _, revision, _, _, *previous in events:
            old = self._states[revision - 1].get(name)
            if previous != ([list(old)] if old else []) and (
                previous or not self._may_compact(revision, call)
            ):
                raise ViolationFound("watch", f"{call} says that {name} was {previous} before {revision}")
        self.counts["event"] += len(events)
        if self._is_compacted(int(str(call.words[2])), call):  # The call's times are those of its last page.
            if not watch.takes_compacted:
                raise ViolationFound("watch", f"{call} has read a compacted revision")
            self.counts["event in its grace"] += len(events)

    def _is_compacted(self, revision: int, call: Call) -> bool:
        """Return whether the map had been compacted beyond a revision when a call was sent."""
        done = (each for each in self._compactions if each.outcome == OK and each.ended_ns < call.sent_ns)
        return any(revision < each.number for each in done)

    def _may_compact(self, revision: int, call: Call) -> bool:
        """Return whether a compaction to a revision or beyond may have reached a call by its end."""
        has_grace = isinstance(call.request, Watch) and call.request.takes_compacted
        by_ns = call.ended_ns - (self._certain_grace_ns if has_grace else 0)
        return any(each.number >= revision and each.sent_ns < by_ns for each in self._compactions)

    def _check_rejection(self, call: Call) -> None:
        request, error = call.request, call.error
        if error == "REVNOLEASE":
            if isinstance(request, Put):
                self._check_end(
                    request.lease, call.ended_ns, self._seen_before(call.ended_ns), is_exact=False
                )
            return
        if not error.startswith("REV") or error == "REVBUSY":
            return
        is_right = False
        if error == "REVFUTURE" and isinstance(request, Range):
            is_right = request.revision > self._seen_before(call.sent_ns)
        elif error == "REVCOMPACTED" and isinstance(request, Range | Watch):
            wanted = request.start if isinstance(request, Watch) else request.revision
            is_right = wanted > 0 and self._may_compact(wanted + 1, call)
            self.counts["compacted watch" if isinstance(request, Watch) else "compacted range"] += 1
        elif error == "REVCOMPACTED" and call.name == "COMPACT":
            is_right = call.number == FIRST_REVISION or self._may_compact(call.number, call)
        if not is_right:
            kind = "watch" if isinstance(request, Watch) else "revision"
            raise ViolationFound(kind, f"{call} has no cause for the error {call.reply}")

    # -- leases, and the revisions that no reply explains

    def _check_end(self, lease: int, by_ns: int, revision: int, is_exact: bool = True) -> None:
        """Check a lease that had ended by a time. If `is_exact`, it had also ended at `revision`."""
        if objection := self._leases.objection_to_end(lease, by_ns):
            raise ViolationFound("lease", f"lease {lease} had ended by {by_ns / 1e6:.0f} ms, but {objection}")
        for later in range(revision, self._ledger.last_revision + 1) if is_exact else ():
            if names := [pair.name for pair in self._states[later].values() if pair.lease == lease]:
                raise ViolationFound("lease", f"lease {lease} has ended, but revision {later} has {names}")

    def _lease_ended_by(self, revision: int) -> int:
        """Return the lease of which a revision deletes all names and nothing else, or 0."""
        before, events = self._states[revision - 1], self._ledger.events[revision]
        lease = before[events[0].name].lease if events[0].name in before else 0
        deletions = [deletion_of(name, revision) for name in sorted(before) if before[name].lease == lease]
        return lease if events == deletions else 0

    def _explain_revisions(self) -> None:
        doubts = [
            (call, call.request)
            for call in self._ledger.calls
            if call.outcome == UNKNOWN and isinstance(call.request, _WRITES)
        ]
        candidates: dict[int, list[int]] = {}
        matched: dict[int, int] = {}
        for revision, events in self._ledger.events.items():
            if revision in self._authors:
                continue
            before, seen_ns = self._states[revision - 1], self._first_seen_ns(revision)
            candidates[revision] = [
                number
                for number, (call, request) in enumerate(doubts)
                if call.sent_ns < seen_ns and Execution(request, before, revision - 1).events == events
            ]
            lease = self._lease_ended_by(revision)
            if lease and candidates[revision] and not self._leases.objection_to_end(lease, seen_ns):
                continue
            if _match(revision, candidates, matched, set()):
                self.counts["unacknowledged write"] += 1
            elif lease:
                self._check_end(lease, seen_ns, revision)
                self.counts["lease"] += 1
                self.counts["lease through an outage"] += bool(self._leases.outages_of(lease))
            else:
                raise ViolationFound("revision", f"no request or lease explains the events {events}")


def _match(revision: int, candidates: dict[int, list[int]], matched: dict[int, int], tried: set[int]) -> bool:
    """Give a revision one of its candidates, if need be by giving other revisions another (Kuhn 1955)."""
    for number in candidates[revision]:
        if number not in tried:
            tried.add(number)
            if number not in matched or _match(matched[number], candidates, matched, tried):
                matched[number] = revision
                return True
    return False
