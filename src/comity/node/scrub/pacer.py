"""Runs the scrub's reads in short slices on the storage thread, with pauses that leave the node to clients.

As storage jobs, the slices never overlap with a recovery or the closing of the engine.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.idle_detector import IdleDetector
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

JOB_KIND = "scrub"
PAUSE_FACTOR, OVERDUE_PAUSE_FACTOR, IDLE_PAUSE_FACTOR = 40, 8, 1
"""The pause after a slice, as a multiple of the time that the slice took."""
MAX_PAUSE_NS = 1000 * MILLISECOND_NS
IDLE_FRAMES_PER_SECOND, FRAME_SAMPLE_NS = 200, 100 * MILLISECOND_NS
"""Heartbeats stay below this rate of frames from peers. A follower that receives more is confirming the
leader's reads, and so would delay clients although it has none.
"""


@dataclass(eq=False)
class Task:
    """Work that is done one slice at a time."""

    slices: Iterator[None]
    done: Callable[[Exception | None], None]
    """Called on the event loop after the last slice, with its exception if it raised one."""
    is_cancelled: bool = False
    """Once this is set, no further slice starts and `done` is not called."""


class Pacer:
    """Gives the scrub's tasks their slices in turn."""

    def __init__(self, jobs: StorageJobs) -> None:
        self._context, self._jobs = jobs.context, jobs
        self._idle_detector = IdleDetector(jobs.context, jobs.replicas)
        self._timer = jobs.context.timers.register(TimerId.SCRUB_PAUSE, self._start_slice)
        self._tasks: deque[Task] = deque()
        self._is_active = False
        """Whether a slice or the pause after it is in progress."""
        self._sampled_ns = self._sampled_frames = 0
        self._are_peers_busy = False
        self.is_overdue = False
        """Whether the scrub has exceeded its period, and so takes a larger share of the time."""

    def add(self, task: Task) -> None:
        """Start a task."""
        self._tasks.append(task)
        if not self._is_active:
            self._start_slice()

    def _start_slice(self) -> None:
        self._timer.set(NEVER)
        self._tasks = deque(task for task in self._tasks if not task.is_cancelled)
        self._is_active = bool(self._tasks) and not self._context.stopping
        if not self._is_active:
            return
        task, began_ns = self._tasks.popleft(), self._context.now_ns
        ends: list[Exception | None] = []

        def run() -> None:
            try:
                next(task.slices)
            except StopIteration:
                ends.append(None)
            except Exception as error:  # noqa: BLE001 - damaged data can raise anything
                ends.append(error)

        def then() -> None:
            now_ns = self._context.now_ns
            if not ends:
                self._tasks.append(task)
            elif not task.is_cancelled:
                task.done(ends[0])
            # A last slice may be tiny, so that its time is mostly that of the queue.
            factor = IDLE_PAUSE_FACTOR if ends else self._pause_factor()
            self._timer.set(now_ns + min(factor * (now_ns - began_ns), MAX_PAUSE_NS))

        self._jobs.add(JOB_KIND, run, then)

    def _pause_factor(self) -> int:
        now_ns, frames = self._context.now_ns, self._context.metrics.peer_frames
        if (elapsed_ns := now_ns - self._sampled_ns) >= FRAME_SAMPLE_NS:
            rate = (frames - self._sampled_frames) * SECOND_NS / elapsed_ns
            self._are_peers_busy = rate > IDLE_FRAMES_PER_SECOND
            self._sampled_ns, self._sampled_frames = now_ns, frames
        if self._idle_detector.is_idle() and not self._are_peers_busy:
            return IDLE_PAUSE_FACTOR
        return OVERDUE_PAUSE_FACTOR if self.is_overdue else PAUSE_FACTOR
