"""A power failure after which one node starts on an empty directory, because its volume is not mounted."""

from collections.abc import Callable

from comity.replica import SeededRng
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.disk import Disk
from comity.simulator.runtime.process import Process
from comity.simulator.runtime.volume import EMPTY_DISK
from comity.simulator.settings import Fault
from comity.store.engines.memory import MemoryEngine

FIRST_SEED, EVERY_SEEDS = 14, 16
"""A seed equal to `FIRST_SEED` modulo `EVERY_SEEDS` gets a lost disk, if its case has at least three nodes
and lasts long enough.
"""
MISSED_WRITES_MS = 700
"""How long the minority is down, missing writes, before the power failure."""
DISK_LOST_MS = 2000
"""How long the node runs on the empty directory."""


def lost_disk_episode(stream: SeededRng, nodes: int, at_ms: int) -> tuple[Fault, ...]:
    """Return faults that make a minority miss writes, then run it with only one other node, whose disk is
    empty.

    If that node's vote counted, these nodes would form a majority that lacks acknowledged writes.
    """
    order = stream.shuffled(list(range(1, nodes + 1)))
    behind, (emptied, *late) = order[: nodes // 2], order[nodes // 2 :]
    return (
        *(
            Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=MISSED_WRITES_MS + 1)
            for node in behind
        ),
        Fault(
            at_ms=at_ms + MISSED_WRITES_MS, kind=EMPTY_DISK, nodes=(emptied, *late), duration_ms=DISK_LOST_MS
        ),
    )


def with_lost_disk(seed: int, faults: tuple[Fault, ...], nodes: int, duration_ms: int) -> tuple[Fault, ...]:
    """Return `faults`, with the faults of one lost-disk episode added for some seeds."""
    room_ms = duration_ms - MISSED_WRITES_MS - DISK_LOST_MS
    if seed % EVERY_SEEDS != FIRST_SEED or nodes < 3 or room_ms < 1000:
        return faults
    stream = SeededRng(seed, "lost disk")
    added = lost_disk_episode(stream, nodes, stream.between(500, room_ms))
    return tuple(sorted((*faults, *added), key=lambda fault: fault.at_ms))


def empty_disk(cluster: Cluster, fault: Fault) -> Callable[[], None] | None:
    """Crash all nodes, and restart the first of `fault.nodes` on an empty directory.

    The rest of `fault.nodes` stay down, and all other nodes restart. Returns a function that mounts the
    original directory again and starts all nodes.

    Does nothing if the victim has failed permanently, if a directory is already lost, or if some peer has not
    yet recorded the victim's directory ID, because the loss could not be detected then.
    """
    victim, processes = cluster.processes[fault.nodes[0]], list(cluster.processes.values())
    known = all(each is victim or each.volume.has_recorded(victim.number, each.disk) for each in processes)
    if not known or victim.permanently_failed or any(each.volume.unmounted for each in processes):
        return None
    for process in processes:
        process.crash()
    replace_disk(victim, cluster.case.seed)
    cluster.record_event(victim.number, "disk lost")
    for process in processes:
        if process.number not in fault.nodes[1:]:
            process.boot()

    def end() -> None:
        remount(victim)
        for process in processes:
            process.boot()

    return end


def replace_disk(victim: Process, seed: int) -> None:
    """Give a node that is down an empty directory, and keep its original one for `remount`."""
    victim.volume.unmounted = (victim.volume.name, victim.disk, victim.engine)
    victim.volume.name = f"empty disk of {victim.number} in life {victim.generation}"
    victim.disk, victim.engine = Disk(SeededRng(seed, victim.volume.name)), MemoryEngine()


def wipe_gateway(cluster: Cluster, fault: Fault) -> Callable[[], None]:
    """Crash a gateway and discard its directory. Return the function that starts it again."""
    gateway = cluster.processes[fault.nodes[0]]
    gateway.crash()
    replace_disk(gateway, cluster.case.seed)
    gateway.volume.unmounted, gateway.volume.has_lost_writes = None, True
    cluster.record_event(gateway.number, "disk lost")
    return gateway.boot


def remount(process: Process) -> None:
    """If a node runs on an empty directory, crash it and give it back its original one."""
    if process.volume.unmounted is not None:
        process.crash("disk back")
        process.volume.name, process.disk, process.engine = process.volume.unmounted
        process.volume.unmounted = None
        process.fill_disk(False)
