"""A machine that is put back to a snapshot of its disk, and starts from it."""

from collections.abc import Callable
from copy import copy, deepcopy

from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.volume import DiskCopy
from comity.simulator.settings import Fault


def copy_disk(cluster: Cluster, fault: Fault) -> None:
    """Copy the disks of `fault.nodes`. The copy of a running node is what a power failure would leave."""
    for node in fault.nodes:
        process = cluster.processes[node]
        disk = copy(process.disk)
        disk.kept = None
        disk = deepcopy(disk)
        disk.crash()
        wall_ms = process.clock.wall(cluster.world.now_ns)
        process.volume.copy = DiskCopy(disk, process.engine.crashed(), wall_ms)


def roll_back(cluster: Cluster, fault: Fault) -> Callable[[], None]:
    """Crash those of `fault.nodes` that have a copy, and put it back. Return the function that starts them.

    If `fault.amount` is not 0, their wall clocks also return to the time of the copy.
    """
    now_ns = cluster.world.now_ns
    victims = [cluster.processes[node] for node in fault.nodes]
    for victim in victims:
        if (saved := victim.volume.copy) is None:
            continue
        victim.crash()
        victim.disk, victim.engine = saved.disk, saved.engine
        victim.volume.copy, victim.volume.has_lost_writes = None, True
        if fault.amount:
            victim.clock.jump(now_ns, saved.wall_ms - victim.clock.wall(now_ns))
        cluster.record_event(victim.number, "disk rolled back")

    def start() -> None:
        for victim in victims:
            victim.boot()

    return start
