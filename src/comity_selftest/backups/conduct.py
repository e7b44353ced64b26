"""Demands a cause for each setback of the backup, and checks what the nodes buffer for it."""

from collections.abc import Mapping

from comity.node.runtime.backup_buffer import Tail
from comity.node.runtime.messages.backup import Progress
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster

FAILED_START = "failed start"
"""A process could not register. Its request may still take effect, and so replace its successor."""
_BUCKET = ("bucket-trouble", "bucket-damage", "backup-step")
_ENDS = ("backup-kill", "backup-power-cut", "backup-restart", "backup-move", FAILED_START)
CAUSES: dict[str, tuple[str, ...]] = {
    "has failed": (*_BUCKET, "backup-power-cut", "backup-full-disk"),
    "reports a loss": ("bucket-damage", *_ENDS),
    "reports a failed test": _BUCKET,
    "reports a failed clean-up": _BUCKET,
    "has begun a new run": (*_BUCKET, *_ENDS, "backup-clock", "wrong-clock", "jump"),
}
"""The faults that explain each setback."""


class Conduct:
    """Its methods raise `ViolationFound`. `faults` counts those that have struck, by kind."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.faults: Mapping[str, int] = {}
        self.failed_starts = 0
        self._exits = 0
        self._fetched: dict[int, int] = {}
        """The highest index of each log that a process has reported to have."""
        self._tails: dict[tuple[int, int], tuple[Tail, int]] = {}
        """Each node's buffer of each log, and the index after which it began when it was last seen."""

    def explain(self, setback: str, detail: str = "") -> None:
        """Check that a fault of the right kind has preceded one of the `CAUSES`."""
        struck = {*self.faults, FAILED_START} if self.failed_starts else set(self.faults)
        if struck.isdisjoint(CAUSES[setback]):
            raise ViolationFound("backup", f"the backup {setback} without a cause: {detail}".rstrip(": "))

    def require_fault(self, setback: str) -> None:
        """Check that something has disturbed the run, for a setback that almost any fault explains."""
        case = self._cluster.case
        if not (case.faults or case.settings.loss or case.settings.earlier):
            raise ViolationFound("backup", f"the backup {setback} without any fault")

    def on_exit(self) -> None:
        """Check that each exit has a cause of its own. After a move, two processes may replace each other."""
        self._exits += 1
        causes = self.failed_starts + sum(self.faults.get(kind, 0) for kind in _ENDS)
        if self._exits > causes and "backup-move" not in self.faults:
            raise ViolationFound("backup", "the backup has exited without a cause")

    def check_status(self, status: Progress) -> None:
        for setback, detail in (
            ("reports a loss", status.damage or status.recent_loss),
            ("reports a failed test", status.refuted),
            ("reports a failed clean-up", status.cleanup_error),
        ):
            if detail:
                self.explain(setback, detail)

    def on_poll(self, fetched: Mapping[int, int]) -> None:
        """Check that no node has trimmed what the backup has not reported, and note its new report."""
        for node, process in self._cluster.processes.items():
            for buffer in process.host.context.backup_buffers.readers if process.host else ():
                for group, tail in buffer.tails.items():
                    seen, base = self._tails.get((node, group), (None, 0))
                    if seen is tail and tail.base[1] > max(base, self._fetched.get(group, 0)):
                        detail = f"entry {tail.base[1]} of group {group} was dropped before the backup had it"
                        raise ViolationFound("backup", detail, node)
                    self._tails[node, group] = tail, tail.base[1]
        for group, index in fetched.items():
            self._fetched[group] = max(index, self._fetched.get(group, 0))
