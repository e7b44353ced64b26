"""The base class of the components that make up the stages."""

from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter

from comity.node.dispatch.local import Commands
from comity.node.txn.reply.order import ReplyOrder
from comity.node.txn.retries import Retries
from comity.node.txn.transaction import Transaction

_audit_records = attrgetter("audit_records")


@dataclass(eq=False)
class Stage(Commands):
    """A step of a transaction. It passes each one on, answers it through `order`, or calls `retries`."""

    order: ReplyOrder
    retries: Retries

    def audit_runs(self, txns: Iterable[Transaction]) -> None:
        """Audit the scripts of transactions whose latest runs are about to be submitted or returned."""
        for txn in filter(_audit_records, txns):
            self.clients.observers.on_script_commands(txn.request.connection, txn.audit_records)
