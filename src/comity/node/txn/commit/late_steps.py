"""Keeps a transaction's deadline while a group works on one of its steps, such as a fetch.

The group gives the step a deadline of its own. A transaction that has already waited, for example behind
another one on the same keys, would otherwise leave its client without an answer for up to two deadlines.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SHORT_WAIT_NS
from comity.node.runtime.errors import INDETERMINATE, NO_QUORUM
from comity.node.runtime.timers import TimerId
from comity.node.txn.retries import Retries
from comity.node.txn.transaction import Transaction
from comity.replica import NEVER


@dataclass(eq=False)
class LateSteps:
    """The transactions whose deadline ends noticeably before that of their current step."""

    context: NodeContext
    retries: Retries
    _errors: dict[Transaction, bytes] = field(default_factory=dict)
    """What each of them gets at its deadline."""

    def begin(self, txns: Iterable[Transaction], may_commit: bool) -> None:
        """Start a step. Whoever handles its result must call `end`, and skip the answered transactions."""
        for txn in txns:
            if self.context.now_ns - txn.request.arrived_ns >= SHORT_WAIT_NS and not (
                may_commit and txn.request.awaits_outcome(self.context)
            ):
                self._errors[txn] = INDETERMINATE if may_commit else NO_QUORUM
                self.context.timers.invalidate(TimerId.TRANSACTIONS)

    def end(self, txns: Iterable[Transaction]) -> None:
        """End a step."""
        for txn in txns if self._errors else ():
            if self._errors.pop(txn, None):
                self.context.timers.invalidate(TimerId.TRANSACTIONS)

    @property
    def deadline_ns(self) -> int:
        """When `time_out` is due."""
        if not self._errors:
            return NEVER
        oldest_ns = min([txn.request.arrived_ns for txn in self._errors])
        return self.context.deadlines.started_ns(oldest_ns) + self.context.request_timeout_ns

    def time_out(self) -> None:
        """Answer the transactions whose deadline has passed."""
        late_ns = self.context.deadlines.late_ns()
        for txn in [txn for txn in self._errors if txn.request.arrived_ns <= late_ns]:
            error = self._errors.pop(txn, None)
            if error and not txn.request.done:
                self.retries.order.send(txn, error)
