"""Computes a replica's deferred indexing on another thread, while the event loop serves the other shards."""

from __future__ import annotations

from functools import partial

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.turn import Checkpoint, LongTask
from comity.replica import NEVER
from comity.store.machine.deferred_indexing import IndexingStep


def _run(step: IndexingStep, checkpoint: Checkpoint) -> None:
    step.run(lambda _: checkpoint(step.held_bytes, step.held_bytes))


class BackgroundIndexing:
    """Prepares the `IndexingStep` with which a replica's next log entry begins."""

    def __init__(self, replica: LogReplicaBase) -> None:
        self._replica = replica
        self._began_ns = NEVER
        """When the first of the current run of steps began."""

    def advance(self) -> bool:
        """Return whether the step is ready. If not, the group gets a turn once it is."""
        replica, context = self._replica, self._replica.context
        if (step := replica.machine.indexing_step) is not None:
            return step.is_closed
        if not replica.machine.indexes_are_overdue or self._began_ns == NEVER:
            self._began_ns = context.now_ns
        step = replica.machine.begin_indexing_step()
        context.timeout_extension.begin_wait(step, self._began_ns)
        task = LongTask(partial(_run, step), is_unwanted=lambda: step.is_cancelled)
        context.offload(task, partial(self._on_done, step))
        context.dirty_groups[replica.key] = None
        return False

    def report_progress(self) -> None:
        """Restart the deadlines of the replica's requests."""
        self._replica.deadlines.on_progress(min(self._began_ns, self._replica.oldest_ns()))

    def _on_done(self, step: IndexingStep) -> None:
        replica, context = self._replica, self._replica.context
        context.timeout_extension.end_wait(step)
        step.close()
        self.report_progress()
        context.dirty_groups[replica.key] = None
