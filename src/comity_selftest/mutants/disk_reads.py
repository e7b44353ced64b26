"""Mutants of the reads from a slow disk."""

from comity.simulator.mutants.mutation import Mutant
from comity.store.engines.disk_speed import DiskSpeed


def ignore_latency(self: DiskSpeed, took_ns: int, records: int, size: int) -> bool:
    """Take every read for a fast one."""
    return False


MUTANTS = (
    Mutant(
        name="reads-block-the-loop",
        wrong="a node reads a slow disk on its event loop, one record at a time",
        rule="reads from a slow disk overlap on threads, while the node serves its peers and other clients",
        replacements=((DiskSpeed, "observe", ignore_latency),),
        workload="load",
        theme="cold-reads",
    ),
)
