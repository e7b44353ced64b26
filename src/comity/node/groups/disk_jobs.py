"""Disk work of the state machines, off the loop: flushes, syncs, snapshot chunks, compaction.

The write-ahead log is the truth; the state engine follows it. A flush writes the dirty part of the
working set with the applied index, atomically; a sync makes what was flushed survive a crash, after
which the log up to there may be compacted. One job runs at a time, so the engine sees one writer.

A job that the surroundings do not allow now (no room on the disk, no file descriptors) is tried again until
they do; the log may run ahead of the state for a while, see `DiskHealth.behind`. Only damage stops the node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from comity.node.groups.local import LogReplicaBase, Replica
from comity.node.runtime.context import NodeContext
from comity.node.runtime.turn import Job
from comity.node.storage.health import DiskHealth
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.store.engines import Engine
from comity.store.errors import EngineError, SnapshotError

RETRY_NS = 1_000_000_000
RETRY_MAX_NS = 16_000_000_000

SPREAD = 8
"""As many bytes that wait to be flushed, for each that was logged, come of changes here and there."""
PATIENCE = 4
"""So much more of them may wait."""
NOTICED_BYTES, TURNS = 1 << 20, 5
"""A flush of so much slows a node down. Replicas would all do it at once; so they take turns within the
interval, by the clock, and the others make a quorum meanwhile."""
REST, REST_MAX_NS = 20, 200_000_000
"""So many times as long as it took to read a piece of a snapshot that nobody waits for, no other is read: to
send, keep and merge it is several times as much work again."""


@dataclass(slots=True, frozen=True)
class _Work:
    """A job before it is given out. run: in another thread, again where it raised. then: on the loop."""

    kind: str
    run: Callable[[], None]
    then: Callable[[], None]


@dataclass(eq=False)
class StorageJobs:
    """The queue of jobs of one node, and when a flush or a sync is due."""

    context: NodeContext
    disk: DiskHealth
    journal: WriteAheadLog
    engine: Engine
    replicas: Mapping[int, Replica]
    on_flush_begin: Callable[[], None]
    """Called when a flush has taken its copy of the changes."""
    lacks_room: bool = False
    """Whether the engine cannot write because the disk is full."""
    _number: int = 0
    _waiting: deque[_Work] = field(default_factory=deque)
    _unhurried: deque[_Work] = field(default_factory=deque)
    """Pieces of snapshots for replicas that do not vote yet, at most one for each."""
    _rested_ns: int = 0
    """When the next of them may begin."""
    _running: tuple[int, _Work] | None = None
    _refused: EngineError | None = None
    """Why the job that ran last must run again."""
    _trouble: str = ""
    """Why the engine cannot write now."""
    _again_ns: int = 0
    _retry_ns: int = RETRY_NS
    _flushing: bool = False
    _due_ns: int = NEVER
    _applied: bool = False
    _ahead: int = 0
    """Bytes applied since the last flush began."""
    _looked: int = 0
    """How many it were when it was last looked how much memory they take."""
    _flushing_bytes: int = 0
    _journal_at_sync: int = 0
    _erasures: list[_Work] = field(default_factory=list)
    _finishing: bool = False
    _finished: bool = False

    def add(self, kind: str, run: Callable[[], None], then: Callable[[], None]) -> None:
        """Queue a job; `then` runs on the loop once it is done."""
        self._waiting.append(_Work(kind, run, then))

    @property
    def waiting(self) -> bool:
        """Whether `take` has one to give."""
        return self._running is None and bool(self._waiting) and self.context.now_ns >= self._again_ns

    def take(self) -> list[Job]:
        """The job to start now, if none runs."""
        if not self.waiting or (self._trouble and not self._mend()):
            return []
        work = self._waiting.popleft()
        self._number += 1
        self._running = (self._number, work)
        return [Job(self._number, work.kind, lambda: self._attempt(work))]

    def _attempt(self, work: _Work) -> None:
        """In another thread."""
        try:
            work.run()
        except EngineError as error:
            if error.damage:
                raise
            self._refused = error

    def done(self, number: int, error: str | None) -> None:
        """A job finished; one that failed for good stops the node, for its engine cannot be trusted."""
        if self._running is None or self._running[0] != number:
            return
        work = self._running[1]
        self._running = None
        if error is not None:
            self._fail(error)
            return
        refused, self._refused = self._refused, None
        if refused is not None:
            self._waiting.appendleft(work)
            self._put_off(refused)
            return
        if self._trouble:
            self.context.note("state engine writes again")
            self._trouble, self.lacks_room, self._retry_ns = "", False, RETRY_NS
            self.disk.caught_up()
        work.then()
        self.consider()

    def try_now(self) -> None:
        """The disk has room again: try the job that was put off at once."""
        self._again_ns, self._retry_ns = 0, RETRY_NS

    def _fail(self, error: str) -> None:
        self.context.fail(f"the storage engine failed: {error}")
        self.context.note("state engine failed", error=error)

    def _put_off(self, error: EngineError) -> None:
        """The engine cannot write now: the first job waits, and with it all others."""
        self.context.metrics.state_failures += 1
        if not self._trouble:
            self.context.note("state engine cannot write, and is tried until it can", error=str(error))
        self._trouble = error.what
        self.lacks_room = error.full
        self._again_ns = self.context.now_ns + self._retry_ns
        self._retry_ns = min(2 * self._retry_ns, RETRY_MAX_NS)

    def _mend(self) -> bool:
        """Have the engine write again. On the loop: nobody else reads from it meanwhile."""
        for served in self.replicas.values():
            served.machine.close()  # Snapshots under way begin again.
        try:
            self.engine.recover()
        except EngineError as error:
            if error.damage:
                self._fail(str(error))
            else:
                self._put_off(error)
            return False
        return True

    def erase(self, run: Callable[[], None], then: Callable[[], None]) -> None:
        """Remove what the disk has of a keyspace that is no more.

        Not before the catalogue that says so survives a crash: with an older one this node would hold the
        keyspace again, and have only a part of what it had promised there.
        """
        self._erasures.append(_Work("erase", run, then))
        self.applied()

    # -- flush, sync, compact

    def applied(self, size: int = 0) -> None:
        """Something of that size was applied: there may be something to flush, at the latest an interval
        from now."""
        self._ahead += size
        self._applied = True
        if self._due_ns == NEVER:
            self._due_ns = self.context.now_ns + self.context.bounds.flush_interval_ns

    def flush_soon(self) -> None:
        """Somebody waits until the engine has what is applied."""
        self._due_ns = self.context.now_ns

    def logged(self) -> None:
        """The log was written, perhaps long after what it tells was applied: a sync may be due though nothing
        more comes."""
        if not self._flushing and self.unsynced_bytes >= self.context.bounds.log_bytes // 4:
            self._applied = True
            self.consider()

    @property
    def full(self) -> bool:
        """Whether so much was applied that the engine has not taken over that no more should be."""
        return self._ahead + self._flushing_bytes >= self.context.bounds.unflushed_bytes

    @property
    def behind(self) -> bool:
        """Whether the disk has so much to catch up with that what can wait should: memory holds what is not
        written, and a start reads all of the log that the state does not cover."""
        waits = self.journal.waiting_bytes > self.context.bounds.unwritten_bytes
        return waits or self.full or self.unsynced_bytes > self.context.bounds.log_bytes

    @property
    def unsynced_bytes(self) -> int:
        """Bytes logged since the last finished sync began: after a crash they are applied again."""
        return self.journal.bytes_written - self._journal_at_sync

    @property
    def pending_bytes(self) -> int:
        """An estimate of the bytes that have yet to be flushed to the engine."""
        return self._dirty_bytes()

    def consider(self) -> None:
        """Start a flush or a sync when one is due."""
        bounds = self.context.bounds
        late = self.context.now_ns >= self._due_ns
        if self._unhurried and self.context.now_ns >= self._rested_ns:
            self._begin_unhurried()
        if self._flushing:
            if self._trouble and (
                self.full
                or self._dirty_bytes() >= bounds.unflushed_bytes
                or self.unsynced_bytes >= bounds.log_bytes
            ):
                self.disk.fell_behind(self._trouble)
            return
        if not (self._applied or late):
            return
        self._applied = False
        dirty = 0
        if late or self._ahead - self._looked >= bounds.flush_bytes // 64:
            self._looked = self._ahead
            dirty = self._dirty_bytes()
        # What was logged since is applied again after a crash, some 100,000 commands a second.
        sync = self.unsynced_bytes >= bounds.log_bytes // 4 or (late and bool(self._erasures))
        # Where little that was logged has changed much, the same rows will most likely change again.
        much = dirty >= (
            bounds.flush_bytes if dirty < SPREAD * self._ahead else PATIENCE * bounds.flush_bytes
        )
        if sync or much or (late and dirty) or self.full:
            self._flush(sync)
        elif late:
            self._due_ns = NEVER
        elif dirty >= NOTICED_BYTES:
            interval_ns, context = bounds.flush_interval_ns, self.context
            own_ns = interval_ns * (2 * context.node % TURNS) // TURNS
            wait_ns = (own_ns - context.wall_ms * 1_000_000) % interval_ns
            self._due_ns = min(self._due_ns, context.now_ns + wait_ns)

    def sync(self) -> None:
        """Make everything applied so far durable, unless a flush is under way."""
        if not self._flushing:
            self._flush(sync=True)

    def _dirty_bytes(self) -> int:
        return sum(served.machine.dirty_bytes() for served in self.replicas.values())

    def deadline_ns(self) -> int:
        """When `consider`, or a job put off, wants attention at the latest."""
        if self._waiting and self._running is None:
            return self._again_ns
        due_ns = NEVER if self._flushing else self._due_ns
        return min(due_ns, self._rested_ns) if self._unhurried else due_ns

    def _flush(self, sync: bool) -> None:
        self._flushing = True
        self._due_ns = NEVER
        self._flushing_bytes, self._ahead, self._looked = self._ahead, 0, 0
        flushes = []
        for served in self.replicas.values():
            if served.installing:
                continue
            job = served.machine.begin_flush(self.context.format)
            if job is not None:
                flushes.append((served, job))
        logged = self.journal.bytes_written
        erasures: list[_Work] = []
        if sync and self._erasures and not self.replicas[0].installing:
            erasures, self._erasures = self._erasures, erasures

        def run() -> None:
            for _, job in flushes:
                if not job.written:
                    job.run()
            if sync:
                self.engine.sync()

        def then() -> None:
            self._flushing = False
            self._flushing_bytes = 0
            self.applied()  # meanwhile more may have been
            for served, job in flushes:
                served.machine.end_flush(job)
                self.context.stirred[served.key] = None  # It may have waited for this to apply more.
            if sync:
                self._journal_at_sync = logged
                self._waiting.extend(erasures)
                self._synced()

        self.add("sync" if sync else "flush", run, then)
        self.on_flush_begin()

    def _synced(self) -> None:
        """Flushed state survives a crash now: logs may be compacted up to there."""
        for served in self.replicas.values():
            served.compact(self.context.now_ns)

    def finish(self) -> bool:
        """On a graceful stop: everything applied so far made durable; True when it is, or cannot be: the log
        has it."""
        if self._finished or self._trouble:
            return True
        if not self._finishing and not self._flushing:
            self._finishing = True
            self._flush(sync=True)
            self.add("stop", _nothing, self._finish)
        return False

    def _finish(self) -> None:
        self._finished = True

    # -- snapshots

    def snapshot(self, served: LogReplicaBase, request: SnapshotRead | SnapshotWrite) -> None:
        """Carry out what a core asks for: read a piece of a snapshot, or keep one."""
        if isinstance(request, SnapshotRead):
            self._read_chunk(served, request)
        else:
            self._stage_chunk(served, request)

    def _read_chunk(self, served: LogReplicaBase, request: SnapshotRead) -> None:
        """Read a piece of this node's state for a replica that is too far behind the log."""
        found: list[SnapshotChunk | None] = [None]
        machine = served.machine

        def run() -> None:
            data = machine.snapshot_chunk(
                request.cursor, request.snapshot, self.context.bounds.snapshot_chunk_bytes
            )
            if data is not None:
                found[0] = SnapshotChunk(
                    index=data.index,
                    term=data.term,
                    members=data.members,
                    cursor=request.cursor,
                    next_cursor=data.next_cursor,
                    data=data.data,
                )

        def then() -> None:
            served.core.snapshot_chunk(self.context.now_ns, request, found[0])
            self.context.stirred[served.key] = None

        hurried = request.pressing or not request.cursor or served.core.members.votes(request.peer)
        (self._waiting if hurried else self._unhurried).append(_Work("snapshot-read", run, then))

    def _begin_unhurried(self) -> None:
        """The busier the machine, the longer it takes, and the longer the next one waits."""
        work, began_ns = self._unhurried.popleft(), self.context.now_ns
        self._rested_ns = NEVER

        def then() -> None:
            now_ns = self.context.now_ns
            self._rested_ns = now_ns + min(REST * (now_ns - began_ns), REST_MAX_NS)
            work.then()

        self.add(work.kind, work.run, then)

    def _stage_chunk(self, served: LogReplicaBase, request: SnapshotWrite) -> None:
        """Keep a received piece; the last one replaces this node's state."""
        chunk = request.chunk
        machine = served.machine
        last = not chunk.next_cursor
        refusals: list[str] = []
        staged = False
        if last:
            served.installing = True

        def run() -> None:
            nonlocal staged
            try:
                if not staged:
                    machine.stage_chunk(
                        chunk.index, chunk.term, chunk.members, chunk.cursor, chunk.next_cursor, chunk.data
                    )
                    staged = True
                if last:
                    machine.install_staged(request.replaces)
            except SnapshotError as error:
                refusals.append(str(error))  # The peer's fault, or its version's: nothing is wrong here.

        def then() -> None:
            if refusals:
                self.context.note("snapshot refused", group=served.name, reason=refusals[0])
                served.installing = False
                served.core.snapshot_refused(self.context.now_ns)
            elif last:
                served.installed(chunk.index, self.context.now_ns, request.replaces)
            else:
                served.core.snapshot_staged(self.context.now_ns)
            self.context.stirred[served.key] = None

        self.add("snapshot-install" if last else "snapshot-stage", run, then)


def _nothing() -> None:
    """A job that only marks a place in the queue."""
