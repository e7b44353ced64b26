"""Two-phase commit: votes are final, all shards reach one outcome, and locked keys do not change."""

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

import msgspec

from comity.formats import resp
from comity.store.command import Apply
from comity.store.commands import two_phase
from comity.store.commands.migration import MOVED
from comity.store.machine.state_machine import StateMachine
from comity.store.state.txn_table import WHOLE_GROUP, TxnId
from comity_selftest.state_checks.images import cell_of, context_of
from comity_selftest.state_checks.reads import changed_key, reads_of_keys
from comity_selftest.state_checks.steps import broken, run_counting

KIND = "transactions"
_PLAIN_NO_VOTES = (two_phase.REFUSED, two_phase.CHANGED, two_phase.LOCKED, MOVED)
_decode_name = msgspec.msgpack.Decoder(tuple[TxnId, list[int]]).decode


class Stage(Enum):
    """How far a transaction has come in one group. A no vote counts as an abort."""

    PREPARED = "prepared"
    COMMITTED = "committed"
    ABORTED = "aborted"


class Vote(NamedTuple):
    """A yes vote, with the version and expiry time that each of its keys had."""

    request: list[bytes]
    stamps: dict[bytes, tuple[int, int]]
    writes: frozenset[bytes]
    effect_count: int


@dataclass
class Outcomes:
    """What all groups of a cluster have voted and decided."""

    stages: dict[TxnId, dict[int, Stage]] = field(default_factory=dict)
    given_up: set[int] = field(default_factory=set)
    """The groups whose votes the others may have to do without, because of a drop or of FORCE."""
    revoked: set[tuple[TxnId, int]] = field(default_factory=set)
    """The yes votes that were aborted in a pipeline with `CONSENT`, whose groups decide independently."""

    def groups_at(self, name: TxnId, stage: Stage) -> list[int]:
        """Return the groups in which a transaction is at this stage."""
        stages = self.stages.get(name, {})
        return [group for group in stages if stages[group] is stage and group not in self.given_up]


@dataclass
class Participant:
    """One group's part in transactions. Each method runs a logged command and checks it."""

    group: int
    outcomes: Outcomes
    votes: dict[TxnId, Vote] = field(default_factory=dict)
    awaited: set[TxnId] = field(default_factory=set)
    """The transactions that have committed here, and that another participant may still ask about."""
    finished: list[tuple[int, list[bytes]]] = field(default_factory=list)
    """The log index of each decision, with the transaction's prepare request."""

    def prepare(self, handler: Apply, machine: StateMachine, args: list[bytes], frozen_version: int) -> bytes:
        """COMITY.PREPARE."""
        name = _decode_name(args[1])[0]
        reply = handler(context_of(machine), args)
        is_new = self.group not in self.outcomes.stages.get(name, ())
        if not (is_new and reply.startswith(b"$")):
            self._on_reply(name, reply)
            return reply
        reads = reads_of_keys(args[3])
        if (key := changed_key(machine, reads)) is not None:
            broken(KIND, f"{name} was prepared although {key!r} had changed since it was read")
        if int(args[2]) < frozen_version:
            broken("migration", f"{name} was prepared after a freeze, with an older catalogue")
        if (stored := context_of(machine).txns.votes.get(name)) is None:
            broken(KIND, f"the yes vote for {name} was not recorded")
        is_replay = not (stored.reads or stored.writes or stored.effects)
        keys = [*stored.reads, *stored.writes, *(key for key, _, _ in reads if not is_replay)]
        effect_count = sum(effect[0] != two_phase.RUN_FORMAT for effect in stored.effects)
        stamps = {key: cell_of(machine, key)[1:] for key in keys}
        vote = Vote(args, stamps, frozenset(stored.writes), effect_count)
        for other, held in self.votes.items():
            if _excludes(vote, held) or _excludes(held, vote):
                broken(KIND, f"{name} was prepared although {other} holds one of its keys")
        self.votes[name] = vote
        self.outcomes.stages.setdefault(name, {})[self.group] = Stage.PREPARED
        return reply

    def ask(self, handler: Apply, machine: StateMachine, args: list[bytes]) -> bytes:
        """COMITY.ASK."""
        reply = handler(context_of(machine), args)
        self._on_reply(_decode_name(args[1])[0], reply)
        return reply

    def _on_reply(self, name: TxnId, reply: bytes) -> None:
        """Check that a reply other than a first yes vote fits what the group has said before."""
        stages = self.outcomes.stages.setdefault(name, {})
        stage, is_yes = stages.get(self.group), not reply.startswith(b"-")
        if stage is None and not is_yes:
            if reply != two_phase.FORGOTTEN:
                stages[self.group] = Stage.ABORTED
        elif (
            (is_yes and stage in (None, Stage.ABORTED))
            or (reply in _PLAIN_NO_VOTES and stage is not Stage.ABORTED)
            or (reply in (two_phase.COMMITTED, two_phase.FORGOTTEN) and stage is Stage.PREPARED)
        ):
            broken(KIND, f"{name} is {stage.value if stage else 'unknown'}, but the vote is {reply!r:.60}")

    def decide(self, handler: Apply, machine: StateMachine, args: list[bytes]) -> tuple[bytes, Vote | None]:
        """COMITY.DECIDE. Also return the vote that it has committed, if any."""
        (name, participants), commits = _decode_name(args[1]), args[2] == b"1"
        stages, vote = self.outcomes.stages.setdefault(name, {}), self.votes.pop(name, None)
        if commits:
            self._check_commit(machine, name, participants, vote)
        elif vote and two_phase.CONSENT in participants:
            self.outcomes.revoked.add((name, self.group))
        elif vote and (others := self.outcomes.groups_at(name, Stage.COMMITTED)):
            broken(KIND, f"{name} was aborted, but has committed in the groups {others}")
        reply, count = run_counting(handler, context_of(machine), args)
        if count != (expected := vote.effect_count if vote and commits else 0):
            broken(KIND, f"the decision on {name} executed {count} commands in place of {expected}")
        if vote:
            self.finished.append((machine.applied, vote.request))
            stages[self.group] = Stage.COMMITTED if commits else Stage.ABORTED
        if vote and commits:
            self.awaited.add(name)
        if commits and reply == resp.OK and (name, self.group) in self.outcomes.revoked:
            broken(KIND, f"the commit of {name} was confirmed after its abort")
        return reply, vote if commits else None

    def _check_commit(self, machine: StateMachine, name: TxnId, groups: list[int], vote: Vote | None) -> None:
        stages = self.outcomes.stages[name]
        for group in {self.group, *groups} - self.outcomes.given_up - {two_phase.CONSENT}:
            if stages.get(group) in (None, Stage.ABORTED) and (name, group) not in self.outcomes.revoked:
                broken(KIND, f"{name} was committed, but group {group} has not prepared it, or has aborted")
        for key, stamp in vote.stamps.items() if vote else ():
            if cell_of(machine, key)[1:] != stamp:
                broken(KIND, f"{key!r} was written while {name} held its lock")

    def check_table(self, machine: StateMachine) -> None:
        """Check that the group holds exactly the undecided votes, and the outcomes that others need."""
        txns = context_of(machine).txns
        if txns.votes.keys() != self.votes.keys():
            broken(KIND, f"the group holds the votes {[*txns.votes]} in place of {[*self.votes]}")
        for name in [*self.awaited]:
            if not (waiting := self.outcomes.groups_at(name, Stage.PREPARED)):
                self.awaited.remove(name)
            elif name not in txns.outcomes:
                broken(KIND, f"the commit of {name} was forgotten before the groups {waiting} knew of it")


def _excludes(writer: Vote, other: Vote) -> bool:
    if WHOLE_GROUP in writer.writes or WHOLE_GROUP in other.stamps:
        return bool(writer.writes and other.stamps)
    return not writer.writes.isdisjoint(other.stamps)
