"""Computes a replica's deferred indexing on another thread, while the event loop serves the other shards."""

from functools import partial

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.turn import Checkpoint, LongTask
from comity.replica import NEVER
from comity.store.machine.deferred_indexing import IndexingStep
from comity.units import SECOND_NS

HUNG_NS = 60 * SECOND_NS
"""A step that has reached no checkpoint for this long no longer postpones any timeout."""


class BackgroundIndexing:
    """Prepares the `IndexingStep` with which a replica's next log entry begins."""

    def __init__(self, replica: LogReplicaBase) -> None:
        self._replica = replica
        self._began_ns = NEVER
        """When the first of the current run of steps began."""
        self._has_advanced = False
        """Set by the step's thread at each checkpoint, and cleared by `on_tick`."""
        self._advanced_ns = 0
        """When the current step began, or was last seen to advance."""

    def advance(self) -> bool:
        """Return whether the step is ready. If not, the group gets a turn once it is."""
        replica, context = self._replica, self._replica.context
        if (step := replica.machine.indexing_step) is not None:
            return step.is_closed
        if not replica.machine.indexes_are_overdue or self._began_ns == NEVER:
            self._began_ns = context.now_ns
        step, self._advanced_ns = replica.machine.begin_indexing_step(), context.now_ns
        context.timeout_extension.begin_wait(step, self._began_ns)
        task = LongTask(partial(self._run, step), is_unwanted=lambda: step.is_cancelled)
        context.offload(task, partial(self._on_done, step))
        context.wake(replica.key)
        return False

    def _run(self, step: IndexingStep, checkpoint: Checkpoint) -> None:
        def on_progress(_: int) -> None:
            self._has_advanced = True
            checkpoint(step.held_bytes, step.held_bytes)

        step.run(on_progress)

    def on_tick(self) -> None:
        """Let requests wait on, since a step may outlast any timeout extension, here or at the leader.

        Waiting is in vain without a leader, or for a step that hangs.
        """
        replica, context = self._replica, self._replica.context
        if self._has_advanced:
            self._has_advanced, self._advanced_ns = False, context.now_ns
        step = replica.machine.indexing_step
        if step is not None and not step.is_closed and context.now_ns - self._advanced_ns >= HUNG_NS:
            context.timeout_extension.end_wait(step)
        elif replica.leader and replica.oldest_ns() != NEVER:
            self._report_progress()

    def _report_progress(self) -> None:
        """Restart the deadlines of the replica's requests."""
        self._replica.deadlines.on_progress(min(self._began_ns, self._replica.oldest_ns()))

    def _on_done(self, step: IndexingStep) -> None:
        replica, context = self._replica, self._replica.context
        context.timeout_extension.end_wait(step)
        step.close()
        self._report_progress()
        context.wake(replica.key)
