"""Keeps a transaction's deadline while a group works on one of its steps, such as a fetch.

The group gives the step a deadline of its own. A transaction that has already waited, for example behind
another one on the same keys, would otherwise leave its client without an answer for up to two deadlines.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SHORT_WAIT_NS
from comity.node.runtime.timers import TimerId
from comity.node.txn.retries import Retries
from comity.node.txn.transaction import Transaction
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

COMMIT_GRACE_NS = 200 * MILLISECOND_NS
"""A commit may outlast its transaction's deadline by this much. Its group may know that it had no effect."""


class _Step(NamedTuple):
    groups: Sequence[GroupHandle]
    began_ns: int
    may_commit: bool


@dataclass(eq=False)
class LateSteps:
    """The transactions whose deadline ends noticeably before that of their current step."""

    context: NodeContext
    retries: Retries
    _steps: dict[Transaction, _Step] = field(default_factory=dict)
    deadline_ns: int = NEVER
    """When `time_out` is due. It is stored, because progress elsewhere postpones deadlines without notice."""

    def begin(self, txns: Iterable[Transaction], groups: Sequence[GroupHandle], may_commit: bool) -> None:
        """Start a step. Its result handler must call `end`, and skip the answered transactions."""
        grace_ns = COMMIT_GRACE_NS if may_commit else SHORT_WAIT_NS
        for txn in txns:
            if self.context.now_ns - txn.request.began_ns >= grace_ns and not (
                may_commit and txn.request.awaits_outcome(self.context)
            ):
                self._steps[txn] = _Step(groups, self.context.now_ns, may_commit)
                self._check_by(txn.request.began_ns)

    def end(self, txns: Iterable[Transaction]) -> None:
        """End a step."""
        for txn in txns if self._steps else ():
            self._steps.pop(txn, None)

    def _check_by(self, began_ns: int) -> None:
        due_ns = self.context.deadlines.started_ns(began_ns) + self.context.request_timeout_ns
        self.deadline_ns = min(self.deadline_ns, due_ns)
        self.context.timers.invalidate(TimerId.TRANSACTIONS)

    def time_out(self) -> None:
        """Answer the transactions whose deadline has passed."""
        late_ns = self.context.deadlines.late_ns()
        for txn in [txn for txn in self._steps if txn.request.began_ns <= late_ns]:
            step = self._steps.pop(txn, None)
            if step is None:  # An earlier answer has ended it.
                continue
            if step.may_commit:
                self.retries.time_out(txn, is_prepared=True)
            elif not txn.request.done:
                self.retries.give_up(txn, is_outage=self._suggests_outage(step))
        self.deadline_ns = NEVER
        if self._steps:
            self._check_by(min([txn.request.began_ns for txn in self._steps]))

    def _suggests_outage(self, step: _Step) -> bool:
        """Return whether to blame a step's groups. Otherwise other transactions have used up the time."""
        is_long = 2 * (self.context.now_ns - step.began_ns) >= self.context.request_timeout_ns
        return is_long or any(group.deadlines.is_stalled(for_reads=True) for group in step.groups)
