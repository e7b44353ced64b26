"""Disk health: client writes are rejected while the disk is failing or full.

There are three degraded conditions:
- A WAL write has failed, and is retried until it succeeds.
- The disk is full, and the reserve (a ballast file) was released so that work in progress can finish.
- The storage engine cannot write, and the WAL must not grow further ahead of it.

In each case the node transfers its leaderships and rejects writes until the disk recovers. It keeps serving
reads of log-replicated groups. If only the reserve is in use, it also serves reads of leaderless groups, and
accepts commands that remove data.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext
from comity.node.runtime.latency import WAL_FSYNC_EVENT
from comity.node.storage.wal import WriteAheadLog

MISCONF = (
    b"-MISCONF this node cannot write to its disk (%b): nothing was done; free some space and try again\r\n"
)
FSYNC_SAMPLES = 32
FSYNC_FRESH_NS = 5_000_000_000
"""The age at which a sample no longer counts towards `DiskHealth.fsync_ns`."""
OVERDUE_WRITE_NS = 1_000_000_000
"""An unfinished write counts from this age. A younger one may have ended unnoticed by a busy event loop."""

WAL_FAILED, ENGINE_STALLED, DISK_FULL = "log", "state", "room"
"""The keys of `DiskHealth.problems`."""


@dataclass(eq=False)
class DiskHealth:
    """The degraded conditions and the WAL fsync latency of one node's disk."""

    context: NodeContext
    wal: WriteAheadLog
    transfer_leaderships: Callable[[], None]
    problems: dict[str, str] = field(default_factory=dict)
    """The error message for each current degraded condition (WAL failure, stalled engine, full disk). Empty
    while the disk is healthy.
    """
    overdue_flush: str = ""
    """Why commands have been waiting for a flush for seconds, or an empty string. They are not rejected."""
    fsyncs_ns: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=FSYNC_SAMPLES))
    """The (end time, duration) of the most recent WAL writes."""
    writing_since_ns: int = 0
    """The time at which the last WAL write started."""
    measured_write_ns: int = 0
    """The duration of the write that the I/O driver is about to report, or 0 if it has not measured that.
    It leaves out the wait for the event loop, which would make an overloaded node's disk look slow.
    """

    @property
    def wal_blocked_reason(self) -> str:
        """The reason why nothing can be written to the WAL now, or an empty string."""
        return self.problems.get(WAL_FAILED) or self.problems.get(ENGINE_STALLED, "")

    @property
    def engine_stalled_reason(self) -> str:
        """The reason why the WAL waits for the storage engine, or an empty string."""
        return self.problems.get(ENGINE_STALLED, "")

    @property
    def write_rejection_reason(self) -> str:
        """The reason why client writes are rejected, or an empty string."""
        return self.wal_blocked_reason or self.problems.get(DISK_FULL, "")

    def rejection(self, write: bool, keyed: bool) -> bytes | None:
        """Return the error for a command that the disk's condition rules out, or None.

        Reads of a leaderless (`keyed`) group may write to the WAL too. They are rejected while the WAL is
        blocked, but not while the disk is merely full and the space of the ballast file is in use.
        """
        reason = self.write_rejection_reason if write else self.wal_blocked_reason if keyed else ""
        if not reason:
            return None
        return MISCONF % reason.replace("\r", " ").replace("\n", " ").encode("utf-8", "replace")

    @property
    def fsync_ns(self) -> int:
        """The 90th percentile of recent WAL fsync latencies, or 0 if there were none.

        If the current write is overdue, as on a full disk, its duration so far is used instead.
        """
        now = self.context.now_ns
        # A node that the others avoid writes little, so old samples would keep it looking slow.
        fsyncs = sorted(took for ended_ns, took in self.fsyncs_ns if now - ended_ns < FSYNC_FRESH_NS)
        usual = fsyncs[len(fsyncs) * 9 // 10] if fsyncs else 0
        is_overdue = self.wal_blocked_reason or now - self.writing_since_ns >= OVERDUE_WRITE_NS
        waits = (self.wal.write_in_flight and is_overdue) or ENGINE_STALLED in self.problems
        return max(usual, now - self.writing_since_ns) if waits else usual

    def on_write_measured(self, took_ns: int) -> None:
        """Set `measured_write_ns`."""
        self.measured_write_ns = took_ns

    def on_wal_written(self) -> None:
        """Record the latency of a completed WAL write, and clear an earlier WAL failure."""
        context = self.context
        took_ns = self.measured_write_ns or context.now_ns - self.writing_since_ns
        self.measured_write_ns = 0
        self.fsyncs_ns.append((context.now_ns, took_ns))
        if took_ns >= context.latency.threshold_ns:
            context.latency.record(WAL_FSYNC_EVENT, took_ns, context.wall_ms)
        if self.problems:
            self._clear_problem(WAL_FAILED)

    def on_wal_failed(self, reason: str) -> None:
        """Record a failed WAL write and transfer all leaderships."""
        # A leader could keep committing on its followers' disks, while unwritten records pile up in memory.
        self._set_problem(WAL_FAILED, reason)
        self.transfer_leaderships()

    def on_engine_stalled(self, reason: str) -> None:
        """Record that the storage engine cannot write and the WAL is as far ahead of it as allowed."""
        if self._set_problem(ENGINE_STALLED, reason):
            self.transfer_leaderships()

    def on_engine_recovered(self) -> None:
        """Record that the storage engine can write again."""
        self._clear_problem(ENGINE_STALLED)

    def on_flush_overdue(self, job_kind: str) -> None:
        """Record that applying has paused for a flush that takes too long, while a job of this kind runs."""
        self.overdue_flush = f"commands are waiting for a slow {job_kind} job of the storage engine"
        self.context.log_event("storage stalled", reason=self.overdue_flush)

    def on_flush_done(self) -> None:
        """Record the end of a flush."""
        if self.overdue_flush:
            self.overdue_flush = ""
            self.context.log_event("storage resumed")

    def on_space_low(self, reason: str) -> None:
        """Record that the disk is full and the ballast file was released, and transfer all leaderships if
        that is new.
        """
        if self._set_problem(DISK_FULL, reason):
            self.context.log_event("disk full, reserve in use", reason=reason)
            self.transfer_leaderships()

    def on_space_restored(self) -> bool:
        """Record that the ballast file is restored. Return whether it had been released."""
        was_low = self._clear_problem(DISK_FULL)
        if was_low:
            self.context.log_event("disk has room again")
        return was_low

    def _set_problem(self, what: str, reason: str) -> bool:
        """Enter a degraded condition, and return whether it is new."""
        is_new = what not in self.problems
        self.problems[what] = reason
        self.context.admission_epoch += 1
        return is_new

    def _clear_problem(self, what: str) -> bool:
        self.context.admission_epoch += 1
        return self.problems.pop(what, None) is not None
