"""Runs the compactions that the space reclaimer asks for, one bounded step at a time.

Only the beginning and the end of a step are storage jobs. Flushes and other jobs run in between.
"""

from collections.abc import Callable
from dataclasses import dataclass

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime.timers import TimerId
from comity.observe.background_tasks import COMPACTION
from comity.replica import NEVER
from comity.store.engines import Tables
from comity.store.errors import EngineError
from comity.units import SECOND_NS

POLL_NS, BUSY_POLL_NS = SECOND_NS // 20, 5 * SECOND_NS
"""How often to check whether a step has ended, and whether the engine is still busy."""
RETRY_NS = 15 * SECOND_NS
"""The delay after a failed compaction."""
PAUSE_FACTOR, MAX_PAUSE_NS = 10, 30 * SECOND_NS
"""The pause after the last queued compaction, as a multiple of its last step's duration, and the longest such
pause. There is no pause while the disk is full.
"""
MAX_BUSY_WAIT_NS = 120 * SECOND_NS
"""How long compactions wait for a busy engine, unless the disk is full. Its own compactions may do the work,
and a snapshot keeps the old files.
"""


@dataclass(slots=True)
class _Step:
    """The rest of a range to compact. A step advances `start` or sets `error`."""

    start: bytes
    end: bytes
    is_for_tombstones: bool
    began_ns: int = 0
    written_bytes: int = 0
    error: str = ""

    def begin(self, tables: Tables) -> None:
        try:
            tables.begin_compaction(self.start, self.end, self.is_for_tombstones)
        except EngineError as error:
            self._record(error)

    def finish(self, tables: Tables) -> None:
        before = tables.compacted_bytes
        try:
            self.start = tables.end_compaction() or self.start
        except EngineError as error:
            self._record(error)
        self.written_bytes = tables.compacted_bytes - before

    def _record(self, error: EngineError) -> None:
        """Raise only corruption, so that the job queue does not retry the step. The flush queued behind it
        may contain the deletions that free disk space.
        """
        if error.damage:
            raise error
        self.error = self.error or error.what


class CompactionQueue:
    """The ranges of engine keys that wait for a compaction.

    `on_step_done` gets the bytes that a step for tombstones has written, or 0 after another step.
    """

    def __init__(self, jobs: StorageJobs, on_step_done: Callable[[int], None]) -> None:
        self._jobs = jobs
        self._on_step_done = on_step_done
        self._timer = jobs.context.timers.register(TimerId.COMPACTION, self._on_timer)
        self._tables: Tables | None = None
        self._queued: dict[bytes, _Step] = {}
        """The ranges by their end."""
        self._running: _Step | None = None
        self._has_job = False
        """Whether the beginning or the end of the running step is in the job queue."""
        self._retry_ns = 0
        """The earliest time for the next step."""
        self._busy_until_ns = 0
        """When the queued compactions stop waiting for a busy engine, or 0 if none has waited."""

    @property
    def is_empty(self) -> bool:
        """Whether no compaction is queued or running."""
        return not self._queued and self._running is None

    def add(self, start: bytes, end: bytes, is_for_tombstones: bool = False) -> None:
        """Queue the range [start, end). It is compacted after the next call of `run`."""
        self._queued[end] = _Step(start, end, is_for_tombstones)

    def run(self, tables: Tables) -> None:
        """Work through the queued ranges of `tables`."""
        self._tables = tables
        self._on_timer()

    def _on_timer(self) -> None:
        context, tables = self._jobs.context, self._tables
        self._timer.set(NEVER)
        if tables is None or context.stopping or self._has_job:
            return
        tables.is_reclaiming = self._running is not None or any(
            not step.is_for_tombstones for step in self._queued.values()
        )
        if (step := self._running) is not None:
            if tables.is_compacting:
                self._timer.set(context.now_ns + POLL_NS)
            else:
                self._add_job(lambda: step.finish(tables), lambda: self._on_finished(step))
        elif self._queued:
            if context.now_ns < self._retry_ns:
                self._timer.set(self._retry_ns)
            elif self._wait_if_busy(tables):
                self._timer.set(context.now_ns + BUSY_POLL_NS)
            else:
                self._begin(tables)

    def _wait_if_busy(self, tables: Tables) -> bool:
        if self._jobs.disk.problems or not tables.poll_busy():
            return False
        now_ns = self._jobs.context.now_ns
        self._busy_until_ns = self._busy_until_ns or now_ns + MAX_BUSY_WAIT_NS
        return now_ns < self._busy_until_ns

    def _begin(self, tables: Tables) -> None:
        step = self._running = self._queued.pop(next(iter(self._queued)))
        step.began_ns, tables.is_reclaiming = self._jobs.context.now_ns, True
        self._add_job(lambda: step.begin(tables), lambda: None)

    def _add_job(self, run: Callable[[], None], then: Callable[[], None]) -> None:
        def on_done() -> None:
            self._has_job = False
            then()
            self._on_timer()

        self._has_job = True
        self._jobs.add("compact", run, on_done)

    def _on_finished(self, step: _Step) -> None:
        jobs, context = self._jobs, self._jobs.context
        self._running = None
        if step.start < step.end and step.end not in self._queued:  # A newer request covers the whole range.
            self.add(step.start, step.end, step.is_for_tombstones)
        if not self._queued:
            self._busy_until_ns = 0
            context.events.failing_tasks.end(COMPACTION)
        if step.error:
            context.log_event("compaction failed and will be retried", error=step.error)
            self._retry_ns = context.now_ns + RETRY_NS
            jobs.add("sync", jobs.engine.sync, lambda: None)  # Its failure makes the queue reopen the engine.
        elif not self._queued and not jobs.disk.problems:
            pause_ns = min(PAUSE_FACTOR * (context.now_ns - step.began_ns), MAX_PAUSE_NS)
            self._retry_ns = context.now_ns + pause_ns
        self._on_step_done(step.written_bytes if step.is_for_tombstones else 0)
