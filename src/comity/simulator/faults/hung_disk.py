"""The "hung-disk" fault: WAL writes and storage jobs neither finish nor fail, until the disk comes back.

This is the disk that hangs under a worker thread. One that hangs under the event loop is a "pause".
"""

from collections.abc import Callable

from comity.node.control.disk_stalls import DiskWork
from comity.simulator.runtime.process import Process
from comity.units import MILLISECOND_NS

HUNG_DISK = "hung-disk"
SHORT_STALL_NS = 120 * MILLISECOND_NS
"""A value of `NodeLimits.stall_ns` that most generated hangs exceed."""
REPORTS_PER_STALL = 4


def hang_disk(process: Process) -> Callable[[], None] | None:
    """Make a node's disk hang, unless it does already, and return a function that ends the hang."""
    if process.hung_work is not None:
        return None
    process.hung_work = {}
    _report_ages(process)
    return lambda: resume_disk(process)


def resume_disk(process: Process) -> None:
    """Finish the work that has been waiting for a hung disk."""
    waiting, process.hung_work = process.hung_work or {}, None
    for _, finish in waiting.values():
        finish()


def _report_ages(process: Process) -> None:
    """Do what the server's watchdog does, until the node has recovered."""
    host, world = process.host, process.world
    if process.hung_work is None and (host is None or host.stalls.current is None):
        return
    if host is not None and not process.paused:
        waiting = process.hung_work or {}
        ages_ns: dict[DiskWork, int] = {work: world.now_ns - began for work, (began, _) in waiting.items()}
        process.deliver(process.generation, host.stalls.on_ages, ages_ns)
    stall_ns = SHORT_STALL_NS if host is None else host.config.bounds.stall_ns
    world.after(stall_ns // REPORTS_PER_STALL, _report_ages, process)
