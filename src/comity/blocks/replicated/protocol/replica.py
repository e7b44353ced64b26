"""A copy's part in a log of format 2: it runs the batches and checkpoints in order, and reports on them."""

from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from comity.blocks.replicated.calls import Call, MissingCodeError
from comity.blocks.replicated.code import Code
from comity.blocks.replicated.protocol import entries, undecided
from comity.blocks.replicated.protocol.checkpoints import Schedule
from comity.blocks.replicated.protocol.entries import Calls, Checkpoint, Digest, Entry, Join, Report, State
from comity.blocks.replicated.protocol.ledger import Ledger, Verdict
from comity.blocks.replicated.protocol.local import Encoded, Local
from comity.blocks.replicated.protocol.membership import Membership
from comity.blocks.replicated.protocol.replay import ReloadError, Replay, Step, is_left_out
from comity.blocks.replicated.values import Fields
from comity.blocks.replicated.values.snapshots import freeze

STORING_S = 2.0
"""The copy that cast the deciding vote stores the snapshot. After this time, the others do."""


@dataclass
class _Check:
    """A checkpoint, until this copy has compared its state and a snapshot is no longer needed."""

    index: int
    ledger: bytes
    defaults: Fields
    encoding: Future[Encoded] | None = None
    encoded: Encoded | None = None
    """Both parts are empty if the state cannot be encoded."""
    is_author: bool = False
    agreed: bytes | None = None
    witness_index: int | None = None
    """Since when the oldest voter for the agreed state is a member, or 0 if one has no doubts."""
    store_at_s: float = 0.0


class Replica:
    """`apply` reads entries, `advance` executes them, and `next_entry` says what to append."""

    def __init__(self, local: Local, ledger: Ledger, state: Any, state_bytes: int) -> None:
        self.ledger = ledger
        self.position = ledger.position
        self.state = state
        self.schedule = Schedule(local, self.position, state_bytes)
        self._local = local
        self._caller = local.host.caller
        self._replay = Replay(local, ledger, state)
        self._membership = Membership(local, ledger)
        self._steps: dict[int, Step | _Check] = {}
        """What is not yet confirmed, by index. Those that have run come first."""
        self._checks: dict[int, _Check] = {}
        self._missing: tuple[int, MissingCodeError] | None = None
        """The batch at which this copy is stuck, until others store a snapshot beyond it."""
        self._codes = [each.join.code for each in ledger.members.values()]
        """Every code that was registered since the state was loaded."""
        self._late_callers: set[bytes] = set()
        """Those that have reported after their removal, and sent no batch since. Only a member notes them, so
        a copy that their next batch has ended does not run it again after a restart.
        """

    def apply(self, entry: Entry) -> None:
        """Read the next entry."""
        ledger, position = self.ledger, self.position
        decisions, index = ledger.apply(entry), position.index
        if isinstance(entry, Calls) and position.changed_index == index:
            written = ledger.members[entry.caller].join.code.fields
            is_late = entry.caller in self._late_callers
            self._steps[index] = Step(index, entry, written, ledger.defaults, is_second_try=is_late)
            self._late_callers.discard(entry.caller)
        elif isinstance(entry, Report) and entry.caller not in ledger.members:
            if entry.outcomes and self._caller in ledger.members:
                self._late_callers.add(entry.caller)
        elif isinstance(entry, Join) and entry.code not in self._codes:
            self._codes.append(entry.code)
        elif position.checked_index == index:
            self._steps[index] = self._checks[index] = _Check(index, entries.encode(ledger), ledger.defaults)
        for decision in decisions:
            if isinstance(decision, Verdict):
                if isinstance(step := self._steps.get(decision.outcome.index), Step):
                    step.verdict = decision
            elif check := self._checks.get(decision.at):
                is_ours = not isinstance(entry, Digest) or entry.caller == self._caller
                check.agreed = decision.digest
                if ledger.comparison is not None:
                    votes = [
                        each for each in ledger.comparison.votes.values() if each[0].digest == check.agreed
                    ]
                    check.witness_index = min(since if vote.doubts else 0 for vote, since in votes)
                check.store_at_s = self._local.host.now_s() + (0 if is_ours else STORING_S)

    def advance(self) -> None:
        """Execute what is decided. Raises `CopyStoppedError` or `ReloadError`."""
        if self._missing is not None:
            if self.position.snapshot_index > self._missing[0]:
                raise ReloadError
            return
        for step in list(self._steps.values()):
            if isinstance(step, Step) and step.verdict is None:
                break
            try:
                self._execute(step)
            except MissingCodeError as error:
                self._missing = (step.index, error)
                return
            if isinstance(step, Step):
                self._replay.confirm(step)
            else:
                step.is_author = self._replay.is_author
            del self._steps[step.index]
        for check in list(self._checks.values()):
            if check.index not in self._steps:
                self._compare(check)
        self._replay.acknowledge()

    def _execute(self, step: Step | _Check) -> None:
        if isinstance(step, Step):
            if step.outcome is None:
                self._replay.execute(step)
        elif step.encoding is None:
            is_busy = any(each.encoding and not each.encoding.done() for each in self._checks.values())
            if self._is_open(step) or (step.agreed and not is_busy):
                frozen = freeze(self._local.methods.codec, self.state)
                step.encoding = self._local.encode_later(partial(frozen.finish, step.defaults))
                self._replay.is_small = True  # It may have shrunk.

    def _is_open(self, check: _Check) -> bool:
        return self.ledger.comparison is not None and check.index == self.position.checked_index

    def _compare(self, check: _Check) -> None:
        if check.encoding is not None and check.encoded is None:
            if not check.encoding.done():
                return
            check.encoded = self.schedule.collect(check.index, check.encoding) or (b"", b"")
        if check.encoded is not None and check.agreed is not None and not self._is_overruled(check):
            if check.agreed not in (b"", check.encoded[1]):
                raise self._replay.diverged("its state differs from another copy's")
            if not check.agreed and check.encoded[1]:
                self.schedule.error = ValueError("another copy cannot encode the state")
                self.schedule.error_index = check.index
            self._replay.check_agreement(check.index, check.witness_index)
            if not self._is_open(check):  # Until it is stored, a crash could bring back another state.
                self._replay.settle_doubts(check.index)
        if not self._is_open(check):
            del self._checks[check.index]

    def _is_overruled(self, check: _Check) -> bool:
        """Return whether a checkpoint belongs to a history that the user has given up."""
        member = self.ledger.members.get(self._caller)
        is_earlier = member is None or check.index < member.since
        return is_earlier and self.position.snapshot_index < self._local.accepted_index

    @property
    def stores_at_close(self) -> bool:
        """Whether to store a last snapshot. A release that fails as it starts must leave the log alone."""
        return self._local.is_used or (self._replay.is_author and not self.trouble)

    @property
    def applied_index(self) -> int:
        """The last batch that the state includes, unless there is `trouble`."""
        return self.ledger.decided_index

    @property
    def is_settled(self) -> bool:
        """Whether no batch, checkpoint or question to a member is open."""
        ledger = self.ledger
        return not (self._steps or self._checks or any(map(ledger.awaits, ledger.members)))

    @property
    def is_tentative(self) -> bool:
        """Whether the state includes a batch without a verdict."""
        first = next(iter(self._steps.values()), None)
        return isinstance(first, Step) and first.outcome is not None

    @property
    def trouble(self) -> str:
        """Why the state cannot be used now, or ""."""
        if self._missing is not None:
            return f"it needs a snapshot from another copy, because {self._missing[1]}"
        if self._replay.is_in_doubt:
            return "the copies are comparing states that may differ"
        return "a copy with other code has not yet confirmed a call" if self.is_tentative else ""

    @property
    def has_lost_flight(self) -> bool:
        """Whether the batch in flight was left out because this copy seemed to be gone. Ask before `advance`.

        Without a change of the members, a copy lacked the code, and would leave the calls out again.
        """
        step = self._steps.get(self.position.callers.get(self._caller, (0, 0))[1])
        if not (isinstance(step, Step) and step.verdict and is_left_out(step.verdict.outcome)):
            return False
        has_changed = self._caller not in self.ledger.members or self.ledger.joined_index > step.index
        return has_changed and self._local.flight_of(step.batch) is not None

    def rival_codes(self) -> list[Code]:
        """Return the other code that may be why this copy has diverged."""
        ours, version_of = self._local.code, self.ledger.version_of
        others = [code for code in self._codes if code != ours]
        return [code for code in others if version_of(code) != version_of(ours)] or others

    def screen(self, call: Call) -> str:
        """Return why a write must wait, or "" if it can be sent or has been refused."""
        if self._membership.join(has_state=True):
            return "this copy has not registered yet"
        return self._membership.screen(call)

    def batch(self, calls: list[Call]) -> Calls:
        """Return the entry for some writes."""
        encoded, names = [call.encoded for call in calls], list(dict.fromkeys(call.name for call in calls))
        return Calls(self._caller, self._local.next_sequence(), self.position.index, encoded, names)

    def next_entry(self, *, wants_snapshot: bool) -> Entry | None:
        """Return what this copy owes the log. Raises `CopyStoppedError`."""
        if self._missing is not None:
            return self._ask_for_snapshot(self._missing[1])
        return (
            self._membership.join(has_state=True)
            or self._checkpoint_entry(wants_snapshot)
            or self._membership.next_entry()
            or self._report()
        )

    def _ask_for_snapshot(self, error: MissingCodeError) -> Entry | None:
        """Register first, which keeps the others from making more calls that this copy lacks."""
        ledger, member = self.ledger, self.ledger.members.get(self._caller)
        has_failed = any(
            member and each.index > member.since and each.agreed == b"" for each in self._checks.values()
        )
        if has_failed or not ledger.versions().keys() - {self._caller}:
            raise MissingCodeError(f"{error}. {self._replay.advice()}") from error
        request = Checkpoint(self._caller, self.position.checked_index) if ledger.comparison is None else None
        return self._membership.join(has_state=False) or request or self._membership.next_entry()

    def _report(self) -> Report | None:
        ledger, flight = self.ledger, self._local.flight
        if not ledger.ballots or self._caller in next(iter(ledger.ballots.values())):
            return None
        # A tentative state is not extended, so that reads get their turn under constant writes.
        if not self.is_tentative:
            if not (flight and self.position.includes(flight.batch)) and not ledger.needs_reports():
                return None
            self._execute_early()
        outcomes = [each.outcome for each in self._steps.values() if isinstance(each, Step) and each.outcome]
        if not outcomes:
            return None
        if self._replay.is_in_doubt:  # Its state must not become the standard for others.
            outcomes = [replace(each, results=(b"",) * len(each.results), state=b"") for each in outcomes]
        return Report(self._caller, ledger.decided_index, outcomes)

    def _execute_early(self) -> None:
        """Run the steps up to the first batch that is better left to its caller."""
        batches = [each for each in self._steps.values() if isinstance(each, Step)]
        leaves_out = dict(undecided.plan(batches, self.ledger, self._local.host))
        for step in self._steps.values():
            if not isinstance(step, Step):
                self._execute(step)
            elif step.index in leaves_out:
                self._replay.execute(step, leave_out=leaves_out[step.index])
            else:
                break

    def _holds_up_same_code(self) -> bool:
        """Return whether a member with this code has voted, and the checkpoint waits for this copy."""
        comparison, members = self.ledger.comparison, self.ledger.members
        if comparison is None or comparison.digest:
            return False
        return any(
            members[each].join.code == self._local.code for each in comparison.votes if each in members
        )

    def _checkpoint_entry(self, wants_snapshot: bool) -> Entry | None:
        comparison, index, local = self.ledger.comparison, self.position.checked_index, self._local
        check, doubts = self._checks.get(index), self._replay.is_in_doubt
        if comparison is None or check is None or self._is_overruled(check):
            is_due = (doubts and (comparison or not self._checks)) or self.schedule.is_due(wants_snapshot)
            may_begin = local.is_used or self._holds_up_same_code()
            return Checkpoint(self._caller, index) if is_due and may_begin else None
        if check.encoded is None:
            return None
        if check.agreed:
            is_due = local.host.now_s() >= check.store_at_s
            return State(index, check.encoded[0], local.code, check.ledger) if is_due else None
        # A copy whose module may be importing must not settle what a dead copy has begun.
        is_wanted = local.is_used or check.is_author or index > self.ledger.members[self._caller].since
        if self._caller in comparison.votes or not (is_wanted or comparison.votes):
            return None
        has_doubts = self._replay.needs_confirmation(index)
        return Digest(self._caller, index, check.encoded[1], check.is_author, has_doubts)
