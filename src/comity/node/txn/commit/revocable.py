"""Commits that keep a pipeline's commands in order, without making one group depend on another.

A plain pipeline needs order, not atomicity. Its groups lock and vote as for a transaction, so its commands
all take effect at one instant. But its participants include `CONSENT`, which only the coordinator can answer
with yes. The votes alone therefore never commit it, and it can be aborted without a group that is lost:

- The coordinator aborts it if a vote is late. Its commands then run one by one.
- A leader that hears no outcome asks the other groups. Unless one of them has committed, it aborts.

The second rule can race with a late commit. Each group follows the first outcome in its log, and the client's
replies wait for the groups to confirm theirs. A command gets an error if its group has aborted or does not
confirm, and the others have still taken effect in order.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from comity.formats import resp
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.txn.commit.plans import CommitPlan, TxnBatch
from comity.node.txn.retries import Retries, unconfirmed_reply
from comity.protocols.two_phase import CommitProtocol, Name, Request, Step
from comity.store.commands.two_phase import CONSENT, REFUSED
from comity.units import MILLISECOND_NS

MIN_PATIENCE_NS, MAX_PATIENCE_NS = 200 * MILLISECOND_NS, 1000 * MILLISECOND_NS
"""The limits on how long a coordinator waits for all votes. Between them, the other votes set the scale."""
EXTRA_DELAY_MS, EXTRA_DELAY_IN_SERVICE_MS = 400, 2700
"""How much longer a leader waits for this outcome than for a transaction's, which it cannot spoil. A
coordinator that is in service is probably just slow.
"""
MAX_INQUIRY_NS = 300 * MILLISECOND_NS
"""How long a leader waits for the other groups to say whether they have committed."""


def max_reply_bytes(context: NodeContext) -> int:
    """Return the size of the replies beyond which a pipeline's commands run one by one."""
    return context.bounds.connection_output_bytes // 4


@dataclass(eq=False)
class RevocableCommits:
    """What a coordinator adds to two-phase commit for plain pipelines."""

    context: NodeContext
    core: CommitProtocol
    retries: Retries
    peers: Peers
    unconfirmed: dict[Name, TxnBatch] = field(default_factory=dict)
    """The committed batches whose clients wait for confirmations."""
    _revoked: dict[Name, list[int]] = field(default_factory=dict)
    """The groups whose votes were late, by aborted batch."""
    _inquiries_ns: dict[Name, int] = field(default_factory=dict)
    """The time at which this node began to ask about each batch that it recovers."""

    def extra_recovery_delay_ms(self, name: Name) -> int:
        """Return how much later than a transaction a batch is recovered."""
        is_expected = name[0] != self.context.node and self.peers.is_in_service(name[0])
        return EXTRA_DELAY_IN_SERVICE_MS if is_expected else EXTRA_DELAY_MS

    def answer_for_consent(self, request: Request) -> None:
        """Answer a request to the participant `CONSENT`."""
        name, now_ns = request.name, self.context.now_ns
        state = self.core.transactions.get(name)
        if request.step in (Step.DECIDE, Step.FORGET):
            self._inquiries_ns.pop(name, None)
            self.core.on_ack(now_ns, name, CONSENT, request.step)
        elif state is None or state.committed is not None:
            return
        elif request.step is Step.PREPARE:
            self.core.on_vote(name, CONSENT, yes=True)
        elif len(state.missing_participants) > 1 and (
            now_ns < self._inquiries_ns.setdefault(name, now_ns) + MAX_INQUIRY_NS
        ):
            self.core.on_failure(now_ns, name, CONSENT)  # It is asked again.
        else:
            self.core.on_vote(name, CONSENT, yes=False)

    # -- aborts

    def revoke_if_late(self, name: Name, batch: TxnBatch) -> None:
        """Abort an undecided batch whose votes are overdue, or one of whose clients cannot wait."""
        context, state = self.context, self.core.transactions.get(name)
        if state is None or state.committed is not None:
            return
        limit_ns = min(
            max(batch.overdue_ns, batch.began_ns + MIN_PATIENCE_NS), batch.began_ns + MAX_PATIENCE_NS
        )
        late_ns, txns = context.deadlines.late_ns(), batch.unanswered
        if context.now_ns >= limit_ns + context.timeout_extension.ns or any(
            txn.request.began_ns <= late_ns for txn in txns
        ):
            self._revoked[name] = [number for number in state.missing_participants if number != CONSENT]
            self._revoke(name, batch)

    def revoke_if_large(self, name: Name, batch: TxnBatch, vote: bytes) -> None:
        """Abort a batch whose replies are so large that its clients have to read them step by step."""
        is_large = len(vote) * len(batch.plans_by_group) > max_reply_bytes(self.context)
        if is_large and name in self.core.transactions and self.core.transactions[name].committed is None:
            self._revoke(name, batch)

    def _revoke(self, name: Name, batch: TxnBatch) -> None:
        self.core.on_outcome(name, committed=False)
        for txn in batch.unanswered:
            self.retries.drops_pipeline(txn)

    def is_any_silent(self, groups: Collection[int]) -> bool:
        """Return whether one of these groups has missed a vote, and has not answered since."""
        states = self.core.transactions
        return any(
            number in groups and number not in states[name].acknowledged
            for name, numbers in self._revoked.items()
            if name in states
            for number in numbers
        )

    def on_unlocked(self, name: Name) -> None:
        """Forget a batch whose groups have all acknowledged its outcome."""
        self._revoked.pop(name, None)

    # -- confirmations

    def on_confirmation(self, name: Name, group: int, reply: bytes) -> list[CommitPlan]:
        """Record a group's reply to an outcome, and return the plans that can now be answered."""
        if (batch := self.unconfirmed.get(name)) is None:
            return []
        batch.confirmations.setdefault(group, reply)
        return self._settle(name) if len(batch.confirmations) == len(batch.plans_by_group) else []

    def settle_late(self) -> list[CommitPlan]:
        """Return the plans that need no further confirmation, or that cannot wait for it."""
        return [plan for name in list(self.unconfirmed) for plan in self._settle(name)]

    def _settle(self, name: Name) -> list[CommitPlan]:
        batch, late_ns = self.unconfirmed[name], self.context.deadlines.late_ns()
        settled, is_awaited = [], False
        for plan in [plan for plan in batch.plans if plan.unanswered]:
            replies, request = [batch.confirmations.get(number) for number in plan.parts], plan.txn.request
            if None in replies and (request.began_ns > late_ns or request.awaits_outcome(self.context)):
                is_awaited = True
            elif set(replies) == {REFUSED}:
                self.retries.drops_pipeline(plan.txn)
            else:
                for part, reply in zip(plan.parts.values(), replies, strict=True):
                    for position in () if reply == resp.OK else part.reply_positions:
                        plan.replies[position] = unconfirmed_reply(reply)
                settled.append(plan)
        if not is_awaited:
            del self.unconfirmed[name]
        return settled
