"""Mutants of the graceful stop. The queue workload has to find them."""

from functools import partial

from comity.node.dispatch.worker_grace import WorkerGrace
from comity.simulator.mutants.mutation import Mutant, always

mutant = partial(
    Mutant, workload="queues", rule="a worker can record every job that a stopping node has given it"
)
"""Builds a `Mutant` with this module's defaults."""

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="stop-closes-early",
        wrong="a stopping node closes idle connections although a worker has just got a job",
        replacements=((WorkerGrace, "_grace_end_ns", always(0)),),
    ),
    mutant(
        name="stop-hands-out-work",
        wrong="a stopping node runs new pops until it closes its connections",
        replacements=((WorkerGrace, "_takes_work", always(False)),),
    ),
)
