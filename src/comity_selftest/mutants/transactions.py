"""Mutants of cross-shard transactions, modelled on bugs in real stores."""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from comity.node.txn.commit.coordinator import OUTCOME_RESEND_MS
from comity.protocols.two_phase import CommitProtocol, Name
from comity.protocols.two_phase.core import TxnState
from comity.replica import SeededRng
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.simulator.mutants.plans import FaultSeries, often, world
from comity.simulator.settings import Fault, Settings
from comity.store.machine import state_machine
from comity.store.state.txn_table import PreparedTxn, TxnTable

_record_outcome, _prepare, _blocks, _encode = (
    TxnTable.record_outcome,
    TxnTable.prepare,
    TxnTable.blocks,
    TxnTable.encode,
)
_decide = vars(CommitProtocol)["_decide"]
"""The original methods, which the mutants wrap."""


def end_again(
    self: TxnTable, name: Name, committed: bool, participants: Sequence[int], now_ms: int
) -> PreparedTxn | None:
    """Apply a transaction again each time its outcome is repeated."""
    vote = _record_outcome(self, name, committed, participants, now_ms)
    done: dict[Name, PreparedTxn] = vars(vars(TxnTable)["_readers"].__get__(self)).setdefault("done", {})
    if vote is not None:
        done[name] = vote
    return vote or done.get(name)


def end_and_forget(
    self: TxnTable, name: Name, committed: bool, participants: Sequence[int], now_ms: int
) -> PreparedTxn | None:
    """Forget a transaction's outcome as soon as it is applied."""
    vote = _record_outcome(self, name, committed, participants, now_ms)
    self.outcomes.pop(name, None)
    return vote


def prepare_without_read_locks(self: TxnTable, name: Name, vote: PreparedTxn) -> None:
    """Lock only the written keys."""
    vote.reads = []
    _prepare(self, name, vote)


def blocks_writes(self: TxnTable, keys: Collection[bytes] | None, writes: bool) -> bool:
    """Block writes on a locked key, but not reads."""
    return writes and bool(_blocks(self, keys, writes))


def encode_without_votes(self: TxnTable) -> bytes:
    """Leave prepared transactions out of the stored state, so that restarts and snapshots lose
    their locks.
    """
    votes, self.votes = self.votes, {}
    data = _encode(self)
    self.votes = votes
    return data


def commit_without_last_vote(self: CommitProtocol, name: Name, participant: int, *, yes: bool) -> None:
    """Commit an abandoned transaction without waiting for its last vote."""
    affair = self.transactions.get(name)
    if affair is None or affair.committed is not None:
        return
    affair.votes[participant] = yes
    if not yes:
        self._decide(name, affair, committed=False)
    elif len(affair.votes) >= len(affair.participants) - (not affair.started_here):
        self._decide(name, affair, committed=True)


def reject_only_known(self: TxnTable, name: Name) -> bool:
    """Reject a late prepare only while the transaction's outcome is still remembered."""
    return name in self.outcomes


def abort_after_timeout(self: CommitProtocol, name: Name, affair: TxnState, committed: bool) -> None:
    """Abort a transaction that recovery has taken over, even if all its votes are yes."""
    _decide(self, name, affair, committed and affair.started_here)


CRASHES = world(Settings(jitter_us=1000), often("crash crash-leader isolate pause", 500, 50, 400))
"""A scenario in which nodes crash, pause or are isolated at any step of a transaction."""


def _outlast_outcomes(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Let nodes 1 and 2 lead one group each, and cut node 3 off from one of them. Meanwhile, move all clocks
    past the time for which an outcome is kept.
    """
    yield Fault(at_ms=at_ms, kind="transfer", nodes=(2,))
    yield Fault(at_ms=at_ms + 200, kind="freeze-links", nodes=(stream.pick((1, 2)), 3), duration_ms=900)
    for node in range(1, nodes + 1):
        yield Fault(at_ms=at_ms + 750, kind="jump", nodes=(node,), amount=2 * OUTCOME_RESEND_MS)


LATE_PREPARES = world(Settings(), FaultSeries(1600, 1800, _outlast_outcomes))
"""A scenario in which a prepare request arrives after recovery has aborted and forgotten its transaction."""


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement, plan: Any = CRASHES) -> Mutant:
    return Mutant(
        name=f"transaction-{name}",
        wrong=wrong,
        rule=rule,
        replacements=replacements,
        trial="raft-transactions",
        plan=plan,
        nodes=3,
        per_second=200,
    )


MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "done-twice",
        "a participant applies a repeated commit message twice",
        "a prepared transaction is applied once",
        (TxnTable, "record_outcome", end_again),
    ),
    _mutant(
        "outcome-forgotten",
        "a participant forgets an outcome too early and then reports an abort",
        "an outcome is kept until every participant knows it (Gray 1978)",
        (TxnTable, "record_outcome", end_and_forget),
    ),
    _mutant(
        "reads-unlocked",
        "keys that a transaction has read can change before it is decided",
        "read locks are held until the outcome is known",
        (TxnTable, "prepare", prepare_without_read_locks),
    ),
    _mutant(
        "readers-do-not-wait",
        "a read returns the old value of a key that a prepared transaction writes",
        "a read sees every transaction acknowledged before it began",
        (TxnTable, "blocks", blocks_writes),
    ),
    _mutant(
        "locks-lost",
        "a restart or snapshot loses prepared transactions",
        "a vote is part of the replicated state",
        (TxnTable, "encode", encode_without_votes),
    ),
    _mutant(
        "vote-missing",
        "recovery commits an abandoned transaction although one vote is missing",
        "a transaction commits only if every participant votes yes (Gray & Lamport 2006)",
        (CommitProtocol, "on_vote", commit_without_last_vote),
    ),
    _mutant(
        "late-vote",
        "a participant prepares a finished transaction that it has forgotten",
        "a prepare request for a forgotten transaction is always rejected",
        (TxnTable, "rejects", reject_only_known),
        plan=LATE_PREPARES,
    ),
    _mutant(
        "impatient",
        "a timeout aborts a transaction that all participants voted to commit",
        "the votes alone decide the outcome, however late they arrive",
        (CommitProtocol, "_decide", abort_after_timeout),
    ),
    _mutant(
        "beside-a-vote",
        "commands in the same batch as a prepare can change the keys it locked",
        "locks take effect as soon as the prepare is applied",
        (state_machine, "PREPARE", b""),
    ),
)
