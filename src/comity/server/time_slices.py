"""Shares the processor among the long tasks of a node, in slices.

Each started task has a thread. If others wait, it is asked to pause after `SLICE_NS`, and has as long again
to reach a checkpoint. So usually only one runs, and the event loop competes with one thread for the
interpreter. All decisions are taken on the loop.

Slices go in turn to the client that has had the least time, and to the one that has waited longest. So a
short task waits for a slice or two, however many long ones there are. All parts of a command share their
client's time, and a proxied request counts as a client.

A paused task keeps its memory, so each report carries an estimate of it. The largest task may always grow.
The others share half of `bounds.output_bytes`, and each must leave as much free as it takes.

A task ends at its next report once its client has left or its TIMEOUT has passed. A single call into C cannot
be interrupted. A client that has closed its socket looks like one that still waits, so its search runs for up
to `bounds.output_patience_ns`, and any other read to its end.

A fixed pool of threads would let that many requests block all others. With a thread for each task and no
turns, the event loop would get only one share of the interpreter. Handlers written as generators would slow
every short command, and a lower limit on work would refuse searches that can complete.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue

from comity.node.clients.pacing import SLICE_NS
from comity.node.runtime.turn import LongTask
from comity.server.threads import Done
from comity.system.calls import thread_cpu_clock
from comity.system.elapsed import elapsed_ns
from comity.units import MILLISECOND_NS, SECOND_NS

LANES, LANES_FOR_ALL = 4, 2
"""How many tasks may run at once because the earlier ones reach no checkpoint, and how many of those places
are open to every client. The others are for clients that have had less than `SHORT_NS`.
"""
SHORT_NS = 250 * MILLISECOND_NS
FREE_BYTES = 128 << 10
"""A task may exceed its reserved memory by this much."""
IDLE_THREADS = 2


class _Stopped(BaseException):
    """Ends a task at a checkpoint when the node shuts down."""


@dataclass(eq=False, slots=True)
class _Share:
    """What a client has had since it last had no task."""

    tasks: int = 0
    used_ns: int = 0
    last_slice: int = 0
    """The number of its last slice, or of the last one before it came."""


class _Thread:
    """Runs one task after the other."""

    def __init__(self) -> None:
        self.work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.cpu_ns: Callable[[], int] = lambda: 0
        self.thread = threading.Thread(target=self._run, name="comity-reads", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        self.cpu_ns = thread_cpu_clock()
        while (work := self.work.get()) is not None:
            work()
            del work  # An idle thread must not keep the task's result alive.


@dataclass(eq=False, slots=True)
class _Entry:
    task: LongTask
    done: Done
    share: _Share
    wanted_bytes: int
    """The memory that the task needs to continue."""
    reserved_bytes: int = 0
    thread: _Thread | None = None
    resumed: threading.Semaphore = field(default_factory=partial(threading.Semaphore, 0))
    resumed_ns: int = 0
    asked_ns: int | None = None
    """When the task was asked to pause, in its current slice."""
    is_computing: bool = False
    """False from the moment that its thread pauses or ends, of which the loop learns later."""
    checkpoints: int = 0


class Lane:
    """A place for one running task."""

    def __init__(self) -> None:
        self.entry: _Entry | None = None

    def progress(self) -> tuple[int | None, int]:
        """Like `Worker.progress`. Each checkpoint begins a new task."""
        entry = self.entry
        if entry is None or entry.thread is None or not entry.is_computing:
            return None, 0
        return hash((entry, entry.checkpoints)), entry.thread.cpu_ns()


class TimeSlices:
    """The scheduler of long tasks. Call its methods only on the loop's thread.

    `max_bytes` is the memory of all tasks but the largest. `may_pause` is called on a task's thread, and
    returns False while that thread has a lock that other tasks need.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, max_bytes: int, may_pause: Callable[[], bool]
    ) -> None:
        self._loop, self._max_bytes, self._may_pause = loop, max_bytes, may_pause
        self.lanes = [Lane() for _ in range(LANES)]
        self._entries: dict[_Entry, None] = {}
        """The unfinished tasks, oldest first."""
        self._shares: dict[int, _Share] = {}
        self._idle_threads: list[_Thread] = []
        self._slices = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    def reserved_bytes(self) -> int:
        """Return the memory that all tasks have reserved."""
        return sum([entry.reserved_bytes for entry in self._entries])

    def submit(self, task: LongTask, done: Done) -> None:
        """Run a task, and then call `done` on the loop."""
        share = self._shares.get(task.client) or _Share(last_slice=self._slices)
        if task.client:
            self._shares[task.client] = share
        share.tasks += 1
        self._entries[_Entry(task, done, share, task.first_bytes)] = None
        self._schedule()

    def stop(self, timeout_s: float) -> bool:
        """End all tasks at their next checkpoint, and stop the threads. Return False on timeout."""
        self._is_stopped = True
        for entry in self._entries:
            entry.resumed.release()
        threads = self._idle_threads + [entry.thread for entry in self._entries if entry.thread is not None]
        self._entries.clear()
        for each in threads:
            each.work.put(None)
        for each in threads:
            each.thread.join(timeout_s)
            if each.thread.is_alive():
                return False
        return True

    # -- decisions

    def _schedule(self) -> None:
        """Ask the tasks whose slice is over to pause, and start the next if none is expected to do so."""
        if self._is_stopped:
            return
        now_ns, running = elapsed_ns(), [lane.entry for lane in self.lanes if lane.entry is not None]
        if len(running) > 1 or len(self._entries) > len(running):
            for entry in running:
                if entry.asked_ns is None and now_ns - entry.resumed_ns >= SLICE_NS:
                    entry.asked_ns = now_ns
        if len(running) < min(LANES, len(self._entries)) and all(
            entry.is_computing and entry.asked_ns is not None and now_ns - entry.asked_ns >= SLICE_NS
            for entry in running
        ):
            self._start_next(running, now_ns)
        is_alone = len(self._entries) == 1 and any(lane.entry for lane in self.lanes)
        if self._entries and not is_alone and self._timer is None:
            self._timer = self._loop.call_later(SLICE_NS / SECOND_NS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._schedule()

    def _start_next(self, running: list[_Entry], now_ns: int) -> None:
        """Give a slice in turn to the client that has had the least time, so that short tasks end soon, and
        to the one that has waited longest, so that long tasks end at all. A client's oldest task goes first.
        """
        busy = {entry.share for entry in running}
        waiting = [entry for entry in self._entries if entry.share not in busy]
        if len(running) >= LANES_FOR_ALL:
            waiting = [entry for entry in waiting if entry.share.used_ns < SHORT_NS]
        if self._slices % 2:
            waiting.sort(key=lambda entry: entry.share.last_slice)
        else:
            waiting.sort(key=lambda entry: entry.share.used_ns)
        reserved = [entry.reserved_bytes for entry in self._entries]
        largest, total = max(reserved), sum(reserved)
        for entry in waiting:
            if (self._has_room(entry, largest, total) or entry.task.is_unwanted()) and self._has_thread(
                entry
            ):
                self._resume(entry, now_ns)
                return

    def _has_room(self, entry: _Entry, largest: int, total: int) -> bool:
        """Return whether a task can have the memory that it wants, given the `largest` reservation and the
        `total`. The largest task always can, and so can one that would dwarf many small ones. Any other must
        leave as much free as it takes, so that a smaller one finds room after it.
        """
        wanted, reserved = entry.wanted_bytes, entry.reserved_bytes
        if reserved >= min(wanted, largest) or 2 * largest <= min(wanted, self._max_bytes):
            return True
        return total - reserved - largest + 2 * min(wanted, largest) <= self._max_bytes

    def _has_thread(self, entry: _Entry) -> bool:
        """Give a task a thread unless it has one. If the system refuses another, the task has to wait."""
        if entry.thread is None:
            try:
                entry.thread = self._idle_threads.pop() if self._idle_threads else _Thread()
            except RuntimeError:
                return False
            entry.thread.work.put(partial(self._run, entry))
        return True

    def _resume(self, entry: _Entry, now_ns: int) -> None:
        self._slices = entry.share.last_slice = self._slices + 1
        entry.reserved_bytes = entry.wanted_bytes
        entry.resumed_ns, entry.asked_ns, entry.is_computing = now_ns, None, True
        next(lane for lane in self.lanes if lane.entry is None).entry = entry
        entry.resumed.release()

    def _end_slice(self, entry: _Entry) -> None:
        next(lane for lane in self.lanes if lane.entry is entry).entry = None
        entry.share.used_ns += elapsed_ns() - entry.resumed_ns

    def _on_paused(self, entry: _Entry, held_bytes: int, wanted_bytes: int) -> None:
        self._end_slice(entry)
        if wanted_bytes > entry.reserved_bytes + FREE_BYTES:
            # A task that grows steadily asks for a quarter more, so that it need not ask often.
            entry.reserved_bytes = held_bytes
            entry.wanted_bytes = max(wanted_bytes, held_bytes + held_bytes // 4)
        self._schedule()

    def _on_finished(self, entry: _Entry, error: BaseException | None) -> None:
        if self._is_stopped:
            return
        assert entry.thread is not None
        self._end_slice(entry)
        del self._entries[entry]
        entry.share.tasks -= 1
        if not entry.share.tasks:
            self._shares.pop(entry.task.client, None)
        if len(self._idle_threads) < IDLE_THREADS:
            self._idle_threads.append(entry.thread)
        else:
            entry.thread.work.put(None)
        entry.done(error)
        self._schedule()

    # -- on a task's thread

    def _run(self, entry: _Entry) -> None:
        error: BaseException | None = None
        try:
            self._await_slice(entry)
            entry.task.run(partial(self._checkpoint, entry))
        except BaseException as raised:  # noqa: BLE001  # The `done` callback decides what to do.
            error = raised
        self._tell_loop(entry, partial(self._on_finished, entry, error))

    def _checkpoint(self, entry: _Entry, held_bytes: int, wanted_bytes: int) -> None:
        entry.checkpoints += 1
        if self._is_stopped:
            raise _Stopped
        is_due = entry.asked_ns is not None or wanted_bytes > entry.reserved_bytes + FREE_BYTES
        if is_due and self._may_pause():
            self._tell_loop(entry, partial(self._on_paused, entry, held_bytes, wanted_bytes))
            self._await_slice(entry)

    def _await_slice(self, entry: _Entry) -> None:
        entry.resumed.acquire()
        if self._is_stopped:
            raise _Stopped

    def _tell_loop(self, entry: _Entry, callback: Callable[[], None]) -> None:
        entry.is_computing = False
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(callback)
