"""Mutants of the shortcuts of a busy node. The crowd part of the default seeds has to find them."""

from collections.abc import Mapping, Sequence
from functools import partial

from comity.node.clients.connection import Connection
from comity.node.clients.plain import may_skip_queueing
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.dispatch.admission import Admission
from comity.node.dispatch.direct import Declined, DirectDispatch
from comity.node.groups.base import GroupHandle
from comity.node.groups.log.confirmations import Confirmations
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.proxy import GroupProxy
from comity.node.groups.relay_pool import RelayPool
from comity.node.runtime.errors import HELD, INDETERMINATE, MISROUTED
from comity.node.txn.commit.one_group import ConflictSet
from comity.node.txn.execute import replica
from comity.node.txn.execute.queue import merge_overlapping
from comity.node.txn.retries import Retries
from comity.node.txn.route import direct as direct_route
from comity.node.txn.route.direct import DirectTransactions
from comity.replica import NodeId
from comity.simulator.mutants.mutation import Mutant, always, patched_attributes
from comity.store.bulk import loading
from comity.store.commands import transactions
from comity.store.state.context import CommandContext

mutant = partial(Mutant, workload="crowd")
"""Builds a `Mutant` with this module's defaults."""

_submit_admitted, _on_report = DirectDispatch.submit_admitted, Confirmations.on_report
_deliver = RelayPool.deliver
_submit_transactions, _after_direct_exec = DirectTransactions.submit, Retries.after_direct_exec
_on_settled, _count_new = GroupProxy._on_settled, loading._count_new  # noqa: SLF001 - the mutants wrap them


def read_batch_at_once(self: DirectDispatch, request: ClientRequest) -> None:
    """Answer a part of a batched read, the only such request with a callback, from the local state."""
    if request.finish is not None and isinstance(request.executor, LogReplica):
        request.finish(request.executor.machine.read(request.commands, request.protocol))
    else:
        _submit_admitted(self, request)


def confirm_by_first_answer(self: Confirmations, peer: NodeId, _: int, body: bytes | memoryview) -> None:
    """End each confirmation that has an answer, however many nodes it needs."""
    _on_report(self, peer, _, body)
    for request_id in [number for number, each in self._inflight.items() if each.answers]:
        self._on_answered(request_id)


def resend_shared_request(
    self: GroupProxy, request: int, group: GroupHandle, session: Session, results: list[bytes]
) -> None:
    """Send a shared request again, whatever the log has said about its last attempt."""
    inflight = self.requests.get(request)
    if inflight and len(inflight.members) > 1 and group is self and results[0][:1] == b"$":
        self._resend(self._finish(request))
    else:
        _on_settled(self, request, group, session, results)


def deliver_without_tokens(
    self: RelayPool, shared: ClientRequest, members: list[ClientRequest], replies: list[bytes]
) -> None:
    """Keep the log position of a shared request from the sessions of its members."""
    shared.session.tokens.clear()
    _deliver(self, shared, members, replies)


def count_without_staged_ttls(ctx: CommandContext, keys: Sequence[bytes], times: list[int]) -> None:
    """Ignore the TTLs of the keys that have bypassed the cache."""
    _count_new(ctx, keys, [each * (key in ctx.dirty) for key, each in zip(keys, times, strict=True)])


def submit_without_permissions(
    self: DirectTransactions, chunks: Mapping[int, bytes], others: Declined
) -> Declined:
    """Let every user run every command of a whole transaction."""
    with patched_attributes(((Admission, "is_permitted", always(True)),)):
        return _submit_transactions(self, chunks, others)


def skip_queueing_without_watches(connection: Connection) -> bool:
    """Drop the watched keys that keep a transaction from skipping the queue."""
    connection.multi.unwatch()
    return may_skip_queueing(connection)


def reroute_first_command(self: Retries, connection: Connection, replies: list[bytes]) -> list[bytes] | None:
    """Remember too little of a transaction for its second attempt."""
    if replies[0] in MISROUTED:
        connection.begin_exec(connection.executing_commands[:1])
    return _after_direct_exec(self, connection, replies)


def reroute_without_request_id(
    self: Retries, connection: Connection, replies: list[bytes]
) -> list[bytes] | None:
    """End the second attempt of every transaction with a plain EXEC."""
    connection.multi.direct_exec = [b"EXEC"]
    return _after_direct_exec(self, connection, replies)


def reroute_after_timeout(self: Retries, connection: Connection, replies: list[bytes]) -> list[bytes] | None:
    """Treat a transaction with an unknown outcome as misrouted."""
    return _after_direct_exec(self, connection, [HELD] if replies == [INDETERMINATE] else replies)


def merge_without_shared_link(index: dict[object, ConflictSet], footprint: set[object]) -> ConflictSet:
    """Forget that a set is that of the first attempts, so that it stays in `index` when it is absorbed."""
    merged = merge_overlapping(index, footprint)
    merged.footprint.discard(None)
    return merged


MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="batched-reads-unconfirmed",
        wrong="a replica answers another node's batch of reads from its own state, without a confirmation",
        rule="a linearizable read waits for a read index on every path (Raft thesis 6.4)",
        replacements=((DirectDispatch, "submit_admitted", read_batch_at_once),),
    ),
    mutant(
        name="shared-read-takes-first-answer",
        wrong="the first peer's answer confirms a shard's reads, also on five nodes",
        rule="a shared confirmation needs the answers of a quorum (Raft thesis 6.4)",
        replacements=((Confirmations, "on_report", confirm_by_first_answer),),
    ),
    mutant(
        name="staged-records-never-expire",
        wrong="the staged records of a block do not enter the expiry index",
        rule="loading a block has the effect of storing each of its keys",
        replacements=((loading, "_count_new", count_without_staged_ttls),),
    ),
    mutant(
        name="shared-request-sent-again",
        wrong="a request that several clients share is sent again, although its outcome is known",
        rule="a proxy repeats only the commands that were not executed",
        replacements=((GroupProxy, "_on_settled", resend_shared_request),),
    ),
    mutant(
        name="shared-request-omits-tokens",
        wrong="the clients that share a request do not get its session token",
        rule="a session reads its own writes (Terry et al. 1994)",
        replacements=((RelayPool, "deliver", deliver_without_tokens),),
    ),
    mutant(
        name="direct-exec-skips-permissions",
        wrong="the commands of a transaction that arrives whole are not checked against the ACLs",
        rule="a transaction with a forbidden command has no effect",
        replacements=((DirectTransactions, "submit", submit_without_permissions),),
    ),
    mutant(
        name="direct-exec-ignores-watch",
        wrong="a transaction that arrives whole is submitted without its client's watched keys",
        rule="EXEC fails if a watched key has changed",
        replacements=((direct_route, "may_skip_queueing", skip_queueing_without_watches),),
    ),
    mutant(
        name="direct-exec-rerouted-in-part",
        wrong="a transaction that has skipped the queue loses commands when it is routed again",
        rule="a transaction applies all of its writes or none",
        replacements=((Retries, "after_direct_exec", reroute_first_command),),
    ),
    mutant(
        name="direct-exec-repeated",
        wrong="a transaction that has skipped the queue is routed again, although it may have committed",
        rule="only an attempt that certainly had no effect is repeated",
        replacements=((Retries, "after_direct_exec", reroute_after_timeout),),
    ),
    mutant(
        name="direct-exec-loses-request-id",
        wrong="a transaction that has skipped the queue loses its CLIENT ONCE when it is routed again",
        rule="a retry with the same request ID takes effect at most once",
        replacements=((Retries, "after_direct_exec", reroute_without_request_id),),
    ),
    mutant(
        name="batched-exec-keeps-no-receipt",
        wrong="a transaction with CLIENT ONCE in one shard is not recorded, so its retry runs again",
        rule="a retry with the same request ID takes effect at most once",
        replacements=((transactions, "record_replies", always(None)),),
    ),
    mutant(
        name="split-batch-repeats-scripts",
        wrong="a part of a batch of scripts is proposed by itself, although another part has absorbed it",
        rule="a script takes effect at most once",
        replacements=((replica, "merge_overlapping", merge_without_shared_link),),
    ),
)
