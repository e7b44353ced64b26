"""Checks that the other voters refuse one that has clearly gone back, judging by the disks alone."""

from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import SMALL_NODE_LIMITS
from comity.units import MILLISECOND_NS

WINDOW_NS = SMALL_NODE_LIMITS["progress_interval_ns"] + 300 * MILLISECOND_NS
"""The time within which connected members that keep writing have stored a node's progress."""
SAMPLE_NS = 50 * MILLISECOND_NS
UNANNOUNCED_FRAMES = 2


class RefusalCheck:
    """Follows the progress of one voter until its rollback."""

    def __init__(self, cluster: Cluster, victim: int) -> None:
        self._cluster, self._victim = cluster, cluster.processes[victim]
        self._samples: list[int] = []
        """The victim's last durable frame, since all voters last became ready."""
        self._recorded = 0
        """A frame that the other voters must have recorded."""
        self._is_due: bool | None = None
        """Whether the victim must be refused; None before its rollback."""
        self._sample()

    def _sample(self) -> None:
        if self._is_due is not None:
            return
        hosts = [each.host for each in self._cluster.processes.values()]
        if all(host is not None and host.health()[0] for host in hosts):
            self._samples.append(self._victim.disk.last_durable_sequence)
            if len(self._samples) > WINDOW_NS // SAMPLE_NS:
                self._recorded = self._samples.pop(0) - UNANNOUNCED_FRAMES
        else:
            self._samples.clear()
        self._cluster.world.after(SAMPLE_NS, self._sample)

    def on_rolled_back(self) -> None:
        """Decide whether the victim, which now has its old disk, must be refused."""
        self._is_due = self._victim.disk.last_durable_sequence + 1 < self._recorded

    def check(self) -> None:
        """Raise `ViolationFound` if the victim must be refused, but its health does not say so."""
        host = self._victim.host
        if self._is_due and host is not None:
            is_ready, text = host.health()
            if is_ready or "comity rebuild" not in text or not host.context.own_state.is_out_as_copy:
                detail = f"the node has lost recorded writes, but is not out of service: {text}"
                raise ViolationFound("refusal", detail, self._victim.number)
