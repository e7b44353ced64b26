"""A thread that measures how long disk work has been waiting, and speaks for an event loop that is blocked.

A fast disk is synced on the event loop (see `SyncPolicy`), so a disk that hangs without warning usually stops
the loop itself. The peers then elect other leaders, but cannot know the cause, and the node's clients would
wait forever. The watchdog tells the peers, and disconnects the clients. Syncing on a thread would avoid this
case, at the price of two thread switches for every write.
"""

import contextlib
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from comity.formats.frames import encode_frame
from comity.node.control.disk_stalls import DiskWork
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.core import DiskStall
from comity.server.clients import ClientPort
from comity.server.host_loop import HostLoop
from comity.server.peers.client import send_without_loop
from comity.server.peers.server import PeerPort
from comity.server.threads import Worker
from comity.server.time_slices import Lane
from comity.store.engines import COMPACTION_THREADS, ROCKSDB_THREADS
from comity.system.calls import threads_cpu_ticks
from comity.units import MILLISECOND_NS, SECOND_NS

CHECKS_PER_STALL = 8
"""The number of checks within `NodeLimits.stall_ns`."""
MAX_INTERVAL_NS = 250 * MILLISECOND_NS
WORKING_DIVISOR = 20
"""A thread that has computed for this fraction of the time since the last check is making progress."""


@dataclass(slots=True)
class Wait:
    """The time for which a thread has been waiting in one task.

    It is counted in checks and not read from a clock, so that a process that was paused sees no stall.
    """

    delegated_work: Callable[[], int] = lambda: 0
    """Returns a number that changes whenever other threads have computed on behalf of this one."""
    delegated: int = 0
    task: int | None = None
    cpu_ns: int = 0
    age_ns: int = 0

    def check(self, task: int | None, cpu_ns: int, interval_ns: int) -> int:
        """Return the age, given the number of the running task (None if idle) and the thread's CPU time."""
        is_working = WORKING_DIVISOR * (cpu_ns - self.cpu_ns) >= interval_ns
        waits = task is not None and task == self.task and not is_working
        if waits:
            before, self.delegated = self.delegated, self.delegated_work()
            waits = self.delegated == before
        self.task, self.cpu_ns, self.age_ns = task, cpu_ns, self.age_ns + interval_ns if waits else 0
        return self.age_ns


class ReadLock:
    """A lock between the threads of long reads. A thread that waits for it does not wait for the disk."""

    def __init__(self, interval_ns: int) -> None:
        self._lock = threading.Lock()
        self._timeout_s = interval_ns / 2 / SECOND_NS
        self._holder: int | None = None
        self.waits = 0
        """Rises between any two checks at `interval_ns` while a thread waits."""

    def __enter__(self) -> None:
        while not self._lock.acquire(timeout=self._timeout_s):
            self.waits += 1
        self._holder = threading.get_ident()

    def __exit__(self, *_: object) -> None:
        self._holder = None
        self._lock.release()

    def is_held_here(self) -> bool:
        """Return whether the calling thread has the lock."""
        return self._holder == threading.get_ident()


def wait_of(work: DiskWork, read_lock: ReadLock | None = None) -> Wait:
    """Return the measure for a worker. A flush or compaction sleeps while RocksDB's own threads run it. Any
    CPU time of theirs is progress, because they have a low priority and compute nothing when the disk hangs.
    """
    if work is DiskWork.READ and read_lock is not None:
        return Wait(lambda: read_lock.waits)
    return Wait(partial(threads_cpu_ticks, ROCKSDB_THREADS)) if work is DiskWork.ENGINE else Wait()


class DiskWatchdog:
    """Reports the ages of the workers' tasks to the node's `DiskStalls`.

    The event loop must hold `loop_lock` except while it writes to the WAL. The watchdog can then touch the
    loop's objects whenever it gets the lock.
    """

    def __init__(
        self,
        driver: HostLoop,
        clients: ClientPort,
        peers: PeerPort,
        workers: Sequence[tuple[DiskWork, Worker | Lane]],
    ) -> None:
        self._driver, self._clients, self._peers = driver, clients, peers
        self._loop_wait = Wait()
        self._compaction_wait = Wait(partial(threads_cpu_ticks, COMPACTION_THREADS))
        """No worker waits for the compactions that only slow the writers, but those may hang too."""
        self._loop_stall: DiskStall | None = None
        """The notice that was last sent for the blocked loop, until the loop runs again."""
        self._is_report_queued = False
        self._stall_ns = driver.host.config.bounds.stall_ns
        self._interval_ns = max(MILLISECOND_NS, min(MAX_INTERVAL_NS, self._stall_ns // CHECKS_PER_STALL))
        self.read_lock = ReadLock(self._interval_ns)
        self._workers = [(work, worker, wait_of(work, self.read_lock)) for work, worker in workers]
        self._stopped = threading.Event()
        self.loop_lock = threading.Lock()
        self.loop_lock.acquire()

    def watch(self, work: DiskWork, worker: Worker) -> None:
        """Measure the tasks of one more worker."""
        self._workers = [*self._workers, (work, worker, wait_of(work))]

    def start(self) -> None:
        threading.Thread(target=self._run, name="comity-watchdog", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(self._interval_ns / SECOND_NS):
            self._check_loop()
            # Only Linux shows the CPU time of RocksDB's threads.
            compaction = (
                0 if sys.platform == "linux" and self._driver.host.jobs.pacer.awaits_compaction else None
            )
            ages_ns = {DiskWork.ENGINE: self._compaction_wait.check(compaction, 0, self._interval_ns)}
            for work, worker, wait in self._workers:
                age_ns = wait.check(*worker.progress(), self._interval_ns)
                ages_ns[work] = max(age_ns, ages_ns.get(work, 0))
            is_due = max(ages_ns.values()) >= self._stall_ns or self._driver.host.stalls.current is not None
            if is_due and not self._is_report_queued:
                self._is_report_queued = True
                with contextlib.suppress(RuntimeError):  # The loop is closed.
                    self._driver.loop.call_soon_threadsafe(self._report, ages_ns)

    def _report(self, ages_ns: dict[DiskWork, int]) -> None:
        self._is_report_queued = False
        host = self._driver.host
        was_withdrawn = host.context.withdrawn
        self._driver.deliver(host.stalls.on_ages, ages_ns)
        if host.context.withdrawn and not was_withdrawn:
            self._clients.disconnect_all()

    def _check_loop(self) -> None:
        """If the event loop has been in one WAL write for too long, do what a withdrawing node does."""
        if not self.loop_lock.acquire(blocking=False):
            self._loop_wait.check(None, 0, self._interval_ns)
            return
        try:
            host = self._driver.host
            age_ns = self._loop_wait.check(host.wal.last_sequence, 0, self._interval_ns)
            if (stall := host.stalls.notice_of_blocked_loop(age_ns)) is None:
                return
            if self._loop_stall is None:
                self._driver.loop.call_soon_threadsafe(self._on_loop_unblocked)
            self._loop_stall = stall
            if stall.withdrawn:
                self._clients.turn_away_without_loop()
            links = [self._peers.links[peer] for peer in host.stalls.recipients if peer in self._peers.links]
        finally:
            self.loop_lock.release()
        send_without_loop(links, encode_frame([(0, messages.KIND_DISK_STALL, messages.encode(stall))]))

    def _on_loop_unblocked(self) -> None:
        stall, self._loop_stall = self._loop_stall, None
        assert stall is not None
        if stall.withdrawn:
            self._clients.disconnect_all()  # Their unread commands must not run after they have moved on.
        self._driver.deliver(self._driver.host.stalls.on_loop_unblocked, stall)
