"""Mutants that damage state which no client may read for a long time; see `state_checks`."""

from comity.simulator.mutants.mutation import Mutant, always
from comity.store.machine.batch_dedup import BatchDedupTable
from comity.store.sessions.client_sessions import SessionTable

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="flush-omits-batch-numbers",
        wrong="a flush does not store which batches of each node were applied",
        rule="a restart changes no part of the replicated state",
        replacements=((BatchDedupTable, "begin_flush", always([])),),
        workload="combined",
    ),
    Mutant(
        name="target-ignores-sessions",
        wrong="the target of a migration discards the sessions that it is sent",
        rule="a request is remembered for as long as a retry may come (Lee et al. 2015)",
        replacements=((SessionTable, "merge", always(None)),),
        workload="combined",
    ),
)
