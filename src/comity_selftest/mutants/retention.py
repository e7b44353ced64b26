"""Mutants that give every client the right reply, but never let go of some state."""

from functools import partial

from comity.node.groups.disk_jobs import StorageJobs
from comity.simulator.mutants.mutation import Mutant, always
from comity.store.state.txn_table import TxnTable

mutant = partial(Mutant, rule="no state outlives its retention")
"""Builds a `Mutant` with this module's defaults."""

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="removed-group-keeps-records",
        wrong="a node does not erase a shard that was migrated or dropped",
        replacements=((StorageJobs, "queue_erasure", always(None)),),
        workload="combined",
    ),
    mutant(
        name="forgotten-outcome-keeps-replies",
        wrong="a group drops the outcome of a transaction, but not its replies",
        replacements=((TxnTable, "_drop_outcome", lambda self, name: self.outcomes.pop(name, None)),),
        workload="combined",
    ),
)
