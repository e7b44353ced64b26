"""Runs the scrub's reads in short slices on the storage thread, with pauses that leave the node to clients.

As storage jobs, the slices never overlap with a recovery or the closing of the engine.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.idle_detector import IdleDetector
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

JOB_KIND = "scrub"
PAUSE_FACTOR, OVERDUE_PAUSE_FACTOR, IDLE_PAUSE_FACTOR = 80, 8, 1
"""The pause after a slice, as a multiple of the time that the slice took."""
MAX_PAUSE_NS = 2 * SECOND_NS
BUSY_PEER_NS = 750 * MILLISECOND_NS
"""How long a peer counts as having clients after it has said so."""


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
        self._busy_until_ns = 0
        self.is_overdue = False
        """Whether the scrub has exceeded its period, and so takes a larger share of the time."""

    def add(self, task: Task) -> None:
        """Start a task."""
        self._tasks.append(task)
        if not self._is_active:
            self._start_slice()

    def has_clients(self) -> bool:
        """Return whether this node has traffic that the scrub could delay."""
        return not self._idle_detector.poll_idle()

    def on_busy_peer(self) -> None:
        """Slow down for a peer's clients. This node may have to confirm their reads, or share its machine."""
        self._busy_until_ns = self._context.now_ns + BUSY_PEER_NS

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
        if not self.has_clients() and self._context.now_ns >= self._busy_until_ns:
            return IDLE_PAUSE_FACTOR
        return OVERDUE_PAUSE_FACTOR if self.is_overdue else PAUSE_FACTOR
