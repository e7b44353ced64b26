"""Mutants of the scrub."""

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.scrub.digests import Reading
from comity.replica import SeededRng
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import World
from comity.simulator.settings import Settings


def frequent_scrubs(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run without faults, in which the replicas are compared again and again."""
    return Settings(scrub_ms=300), ()


MUTANTS = (
    Mutant(
        name="digest-of-any-flush",
        wrong="a replica digests the state that it happens to have flushed",
        rule="replicas are compared at one log position",
        replacements=(
            (StorageJobs, "flush_and_run", StorageJobs.add),
            (Reading, "has_marker_state", always(True)),
        ),
        plan=frequent_scrubs,
        nodes=3,
        duration_ms=2_000,
    ),
)
