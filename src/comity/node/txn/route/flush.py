"""Routes a flush of several groups as one transaction, in which each group empties itself."""

from collections.abc import Sequence
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.request import ClientRequest
from comity.node.dispatch.admission import is_client_once
from comity.node.groups.base import GroupHandle
from comity.node.txn.commit.plans import CommitPlan, Part
from comity.node.txn.participants import unsupported_error
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Transaction
from comity.node.txn.validate.lock_free import LockFreeReads
from comity.store.commands.once_receipts import RequestId, encode_receipt
from comity.store.sessions.receipts import digest_of, scope_of


@dataclass(eq=False)
class FlushRouter(Stage):
    """The route stage of FLUSHDB and FLUSHALL outside a transaction. It implements `AtomicFlushes`."""

    lock_free: LockFreeReads

    def can_include(self, group: GroupHandle) -> bool:
        """Return whether a group's replication mode lets it take part."""
        return unsupported_error(self.router, group) is None

    def attempt(self, request: ClientRequest, groups: Sequence[GroupHandle]) -> None:
        """Empty all the groups or none, and pass `request.finish` the reply, or `HELD` if it has to wait.

        In CLIENT ONCE every group keeps the reply, so any of them recognizes a retry, even after a SWAPDB.
        """
        args = request.commands[0]
        is_once = args[0].upper() == b"CLIENT" and is_client_once(args)
        name, *options = args[4:] if is_once else args
        commands = [[name.upper()]]
        if is_once:
            once = RequestId(args[2], digest_of([name.upper(), *options]), int(args[3]), scope_of([]))
            commands.append(encode_receipt(once, request.connection.protocol, resp.OK))
        txn = Transaction(request, args, reply=resp.OK, is_attempt=True)
        self.order.accept(txn)
        parts = {group.number: Part(group, [*commands]) for group in groups}
        plan = CommitPlan(txn, parts, [], lambda _: resp.OK, self.context.catalogue_version)
        plan.has_request_ids, plan.unbatched, plan.awaits_unlock = is_once, True, True
        self.lock_free.lock_when_available(plan)
