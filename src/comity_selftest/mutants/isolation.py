"""Mutants that spread an outage or split a transaction. The bystander workload has to find them."""

from functools import partial

from comity.node.auth.acl import LEASE_EXPIRED
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.multi import Multi
from comity.node.clients.pacing import Pacing
from comity.node.dispatch.proxy_server import ProxyServer
from comity.node.dispatch.reply_estimate import ReplyEstimate
from comity.node.groups.base import GroupHandle
from comity.node.txn.reply.node_commands import NestedNodeCommands
from comity.node.txn.route.pipelines import CombinedPipeline, PipelineCombiner
from comity.node.txn.transaction import QueuedCommands
from comity.simulator.mutants.mutation import Mutant, always

mutant = partial(Mutant, workload="bystanders")
"""Builds a `Mutant` with this module's defaults."""

_add_step = PipelineCombiner._add  # noqa: SLF001 - the mutant wraps it


def add_step_of_any_group(
    self: PipelineCombiner,
    pipeline: CombinedPipeline,
    step: QueuedCommands,
    connection: Connection,
    estimate: ReplyEstimate,
) -> dict[GroupHandle, None] | None:
    """Add a step to a combined pipeline, whichever groups the earlier steps use."""
    earlier, pipeline.groups = pipeline.groups, {}
    groups = _add_step(self, pipeline, step, connection, estimate)
    pipeline.groups = earlier | pipeline.groups
    return groups


def are_any_lines_full(self: Pacing) -> bool:
    """Count the bytes that wait for a hung group like those that wait for a busy one."""
    return self._queued_bytes > self._max_queued_bytes


def end_transaction(self: Multi, args: list[bytes]) -> None:
    """Take any command that times out for the EXEC."""
    self.discard()


def check_lease_again(
    self: NestedNodeCommands, connection: Connection, info: CommandInfo, args: list[bytes]
) -> bytes | None:
    """Reject a node command of a committed transaction if the ACL lease has expired since."""
    access = self.admission.access
    is_expired = access.denial(connection, info, args) is LEASE_EXPIRED
    return access.reject(connection, info, args, LEASE_EXPIRED, "multi") if is_expired else None


MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="pipeline-locks-across-shards",
        wrong="a pipeline's single-key transactions on different shards share one two-phase commit",
        rule="a key waits only for the shards of its own transactions",
        replacements=((PipelineCombiner, "_add", add_step_of_any_group),),
    ),
    mutant(
        name="hung-shard-stops-large-requests",
        wrong="the writes that wait for a hung shard stop the reading of all large requests",
        rule="an outage delays only the requests for its own shard",
        replacements=((Pacing, "_are_moving_lines_full", are_any_lines_full),),
    ),
    mutant(
        name="proxy-keeps-cut-off-replica",
        wrong="a replica that is cut off from its peers goes on taking a gateway's requests",
        rule="a node that reaches a shard's majority serves that shard",
        replacements=((ProxyServer, "_is_cut_off", always(False)),),
    ),
    mutant(
        name="timeout-ends-multi",
        wrong="a queued command that times out while it waits for the ACL lease ends its transaction",
        rule="a transaction applies all of its writes or none",
        replacements=((Multi, "on_timed_out", end_transaction),),
    ),
    mutant(
        name="publish-checks-lease-again",
        wrong="a committed transaction's PUBLISH fails if the ACL lease has expired since EXEC",
        rule="a transaction is authorized once, as a whole",
        replacements=((NestedNodeCommands, "_revocation_error", check_lease_again),),
    ),
)
