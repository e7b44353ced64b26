"""What a log of format 2 says: which copies are registered, and what they have agreed on.

The ledger is a function of the entries alone. It runs none of the user's code and reads no clock, so a faulty
copy has the same ledger as a correct one. Its rules are part of the format, and the scenarios in
tests/releases/ledger pin them.
"""

from collections import Counter, defaultdict
from typing import NamedTuple

import msgspec

from comity.blocks.replicated.code import Code
from comity.blocks.replicated.protocol.entries import (
    Calls,
    Checkpoint,
    Digest,
    Entry,
    Join,
    Leave,
    Outcome,
    Report,
    Silence,
    State,
)
from comity.blocks.replicated.protocol.position import ENTRY_OVERHEAD_BYTES, Position
from comity.blocks.replicated.values import Fields

JOIN_BYTES = 4096
"""What a registration counts towards the next checkpoint."""

Version = tuple[bytes, ...]
"""The digests of one copy's code for the methods that were called since the last snapshot."""


class Member(msgspec.Struct, array_like=True):
    """A registered copy."""

    join: Join
    since: int
    seen: int
    """The indexes of its first and its last entry."""
    silence_s: float = 0.0


class Comparison(msgspec.Struct, array_like=True):
    """The open checkpoint."""

    votes: dict[bytes, tuple[Digest, int]] = {}
    """Caller -> its vote and its `since`. A vote outlives its copy, as evidence of the state."""
    digest: bytes = b""
    """The state that has won. The checkpoint stays open until a copy stores it."""


class Verdict(NamedTuple):
    """The outcome of a batch that counts, and the code that produced it."""

    outcome: Outcome
    code: Code


class Agreement(NamedTuple):
    """The state that counts for the checkpoint at `at`. The digest is empty if no copy can store one."""

    at: int
    digest: bytes


class Ledger(msgspec.Struct, array_like=True):
    """A snapshot stores these fields, as they were at its checkpoint."""

    position: Position
    members: dict[bytes, Member] = {}
    """In the order of their registration."""
    defaults: Fields = {}
    """The defaults that digests leave out. It is replaced, and never changed in place."""
    joined_index: int = 0
    """The last registration."""
    asked_index: int = 0
    """The last entry that every member must answer."""
    called: dict[str, int] = {}
    """The methods that were called since the last snapshot -> the index of the last call."""
    ballots: dict[int, dict[bytes, Outcome]] = {}
    """The index of each batch without a verdict -> the outcomes that copies have reported."""
    decided_index: int = 0
    """The last batch with a verdict. Every earlier batch has one too."""
    comparison: Comparison | None = None

    def apply(self, entry: Entry) -> list[Verdict | Agreement]:
        """Read the next entry, and return what it decides. An entry of format 1 has no effect."""
        self.position.index += 1
        if isinstance(entry, Join):
            self._join(entry)
        elif isinstance(entry, Leave):
            self._leave(entry)
        elif isinstance(entry, Silence):
            if (member := self.members.get(entry.member)) and member.seen == entry.seen:
                member.silence_s = max(member.silence_s, entry.seconds)
        elif isinstance(entry, State):
            self._end_checkpoint(entry)
        elif isinstance(entry, Calls | Report | Checkpoint | Digest) and entry.caller in self.members:
            self._hear(self.members[entry.caller], entry)
        return [*self._decide_batches(), *self._decide_checkpoint()]

    def versions(self) -> dict[bytes, Version]:
        """Return the members that vote, oldest first, with their code."""
        return {
            caller: self.version_of(member.join.code)
            for caller, member in self.members.items()
            if member.join.has_state
        }

    def version_of(self, code: Code) -> Version:
        """Return the part of `code` on which the state since the last snapshot depends."""
        return tuple([code.methods[name].digest if name in code.methods else b"" for name in self.called])

    def needs_reports(self) -> bool:
        """Return whether a batch is undecided, and its caller's report may not be enough."""
        return bool(self.ballots) and (self.comparison is not None or len(set(self.versions().values())) > 1)

    def awaits(self, caller: bytes) -> bool:
        """Return whether a member owes an entry."""
        member, comparison = self.members[caller], self.comparison
        owes_report = self.needs_reports() and caller not in next(iter(self.ballots.values()))
        owes_vote = comparison is not None and not comparison.digest and caller not in comparison.votes
        return member.seen < self.asked_index or (member.join.has_state and (owes_report or owes_vote))

    def check(self) -> None:
        """Assert the invariants, which hold after every entry."""
        position, voters = self.position, self.versions()
        assert position.previous_snapshot_index <= position.snapshot_index <= position.checked_index
        assert max(position.checked_index, position.changed_index) <= position.index
        assert self.joined_index <= self.asked_index <= position.index, "a registration is a question"
        ages = [member.since for member in self.members.values()]
        assert ages == sorted(set(ages)), "members are in the order of their registration"
        for caller, member in self.members.items():
            assert member.join.caller == caller
            assert member.since <= min(member.seen, self.joined_index)
            assert member.seen <= position.index
        batches = [self.decided_index, *self.ballots]
        assert batches == sorted(set(batches)), "batches are decided in order"
        for index, reports in self.ballots.items():
            assert reports.keys() <= voters.keys(), "only members with a state have reports"
            assert all(outcome.index == index for outcome in reports.values())
        if first := next(iter(self.ballots.values()), None):
            assert self._winning_reporter(first) is None, "a verdict is not put off"
        assert all(position.snapshot_index < index <= position.index for index in self.called.values())
        if (comparison := self.comparison) is not None:
            assert position.snapshot_index < position.checked_index <= self.asked_index
            assert all(vote.index == position.checked_index for vote, _ in comparison.votes.values())
            assert comparison.votes or not comparison.digest, "no state wins without a vote"

    def _join(self, join: Join) -> None:
        index = self.joined_index = self.asked_index = self.position.index
        self.position.unchecked_bytes += JOIN_BYTES
        known = self.members.get(join.caller)
        self.members[join.caller] = Member(join, known.since if known else index, index)
        for reports in self.ballots.values():
            reports.clear()  # Otherwise a process would gain a vote with each restart.
        self.defaults = dict(self.defaults)
        for member in reversed(self.members.values()):
            for name, fields in member.join.code.fields.items():
                self.defaults[name] = self.defaults.get(name, {}) | fields

    def _leave(self, leave: Leave) -> None:
        member = self.members.get(leave.member)
        if member is not None and leave.seen in (None, member.seen):
            del self.members[leave.member]
            self._drop_reports(leave.member)

    def _drop_reports(self, caller: bytes) -> None:
        for reports in self.ballots.values():
            reports.pop(caller, None)

    def _hear(self, member: Member, entry: Calls | Report | Checkpoint | Digest) -> None:
        position = self.position
        index = member.seen = position.index
        member.silence_s = 0.0
        if isinstance(entry, Calls):
            # The caller has checked its calls only against the members that it knew.
            if entry.base >= self.joined_index and position.admit(entry):
                self.ballots[index] = {}
                self.called |= dict.fromkeys(entry.methods, index)
        elif isinstance(entry, Checkpoint):
            if entry.after == position.checked_index:
                position.begin_checkpoint()
                self.comparison, self.asked_index = Comparison(), index
        elif isinstance(entry, Digest):
            if self.comparison is not None and entry.index == position.checked_index:
                self.comparison.votes[entry.caller] = (entry, member.since)
        elif entry.asks:
            self.asked_index = index
            position.unchecked_bytes += ENTRY_OVERHEAD_BYTES
        elif entry.after == self.decided_index and member.join.has_state:
            for outcome in entry.outcomes:
                if outcome.index in self.ballots:  # A restore may have removed the batch.
                    self.ballots[outcome.index][entry.caller] = outcome

    def _end_checkpoint(self, state: State) -> None:
        if self.comparison is not None and state.index == self.position.checked_index:
            self.comparison = None
            self.position.end_checkpoint()
            self.called = {name: index for name, index in self.called.items() if index > state.index}

    def _decide_batches(self) -> list[Verdict]:
        verdicts = []
        for index, reports in list(self.ballots.items()):
            winner = self._winning_reporter(reports) if reports else None
            if winner is None:
                break
            del self.ballots[index]
            self.decided_index = index
            verdicts.append(Verdict(reports[winner], self.members[winner].join.code))
            for caller, outcome in reports.items():
                if outcome != reports[winner]:
                    self._drop_reports(caller)  # Its later outcomes may build on a wrong state.
        return verdicts

    def _winning_reporter(self, reports: dict[bytes, Outcome]) -> bytes | None:
        """Return the copy whose outcome counts, or None if more reports are needed.

        One report is enough from the code of the oldest member, if at least half of the members run it. That
        is the usual case. A release that keeps crashing leaves many members. So newer code needs real
        reports, and against several copies its members count only if heard since the last registration.
        """
        versions = self.versions()
        users, oldest = Counter(versions.values()), next(iter(versions.values()))
        reporters = [caller for caller in versions if caller in reports]
        rivals = [self.members[caller] for caller in versions if versions[caller] != oldest]
        if users[oldest] > 1:
            rivals = [each for each in rivals if each.seen >= self.joined_index]
        if users[oldest] >= len(rivals):
            return next((caller for caller in reporters if versions[caller] == oldest), None)
        support = Counter(reports.values())
        best = max(reporters, key=lambda caller: (support[reports[caller]], users[versions[caller]]))
        return best if 2 * support[reports[best]] > len(versions) or len(reports) == len(versions) else None

    def _decide_checkpoint(self) -> list[Agreement]:
        comparison = self.comparison
        if comparison is None or comparison.digest or not comparison.votes:
            return []
        digest = _winning_state(comparison, self.versions())
        if digest is None:
            return []
        comparison.digest = digest
        if not digest:
            self.comparison = None
        return [Agreement(self.position.checked_index, digest)]


def _winning_state(comparison: Comparison, versions: dict[bytes, Version]) -> bytes | None:
    """Return the digest that counts, or None if more votes are needed.

    The code that acknowledged the calls comes first, then the number of votes, and then the oldest copy.
    """
    camps: dict[bytes, list[Digest]] = defaultdict(list)
    for vote, _ in sorted(comparison.votes.values(), key=lambda each: each[1]):
        camps[vote.digest].append(vote)

    def is_credible(votes: list[Digest]) -> bool:
        is_confirmed = len({versions[each.caller] for each in votes if each.caller in versions}) > 1
        return (
            is_confirmed
            or sum(each.is_author for each in votes) > 1
            or not all(each.doubts for each in votes)
        )

    def rank(votes: list[Digest]) -> tuple[bool, int]:
        return any(each.is_author for each in votes), len(votes)

    voters = versions.keys() | comparison.votes.keys()
    best = max(filter(is_credible, camps.values()), key=rank, default=None)
    if len(comparison.votes) == len(voters):
        return best[0].digest if best else b""
    return best[0].digest if best and rank(best) > (True, len(voters) // 2) else None


decoder = msgspec.msgpack.Decoder(Ledger)
