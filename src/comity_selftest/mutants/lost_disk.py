"""Mutants that mishandle a member that has lost its disk."""

from comity.keyspaces import gateways
from comity.node.groups.peers import Peers
from comity.node.storage.wal import WriteAheadLog
from comity.simulator.faults.lost_disk import lost_disk_episode
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import FaultSeries, quick, world

_original_count_start = WriteAheadLog.count_start

lost_disks = world(quick(), FaultSeries(3200, 3600, lost_disk_episode))
"""A scenario in which a node repeatedly restarts on an empty disk after a power failure."""


def begin_without_directories(self: WriteAheadLog, default_format: int = 0) -> None:
    """Forget the peers' data directory IDs on restart."""
    _original_count_start(self, default_format)
    self.directories.clear()


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="directories-in-memory",
        wrong="a node forgets the data directory IDs of other members when it restarts",
        rule="a member that has lost its state must not vote, even after all nodes have restarted",
        replacements=(
            (WriteAheadLog, "count_start", begin_without_directories),
            (Peers, "adopt_directories", always(None)),
        ),
        plan=lost_disks,
        nodes=3,
    ),
    Mutant(
        name="wiped-gateway-repeats-incarnations",
        wrong="a gateway on an empty disk counts its incarnations from 1 again",
        rule="a gateway's requests must not share their names with those of its earlier life",
        replacements=((gateways, "STARTS_PER_DIRECTORY", 0),),
        workload="queues",
    ),
)
