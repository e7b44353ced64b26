"""The asyncio shell of a host: it carries out what the host's turns ask of sockets and of the disk."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from comity.node import Host, Job, JournalWrite, Turn
from comity.server.audit import AuditLog
from comity.server.clients import ClientPort
from comity.server.cluster_key import ClusterKeyFile
from comity.server.engine_calls import EngineCallPool
from comity.server.headroom import Headroom
from comity.server.host_loop import HostLoop
from comity.server.peer_server import PeerPort
from comity.server.threads import Worker
from comity.server.tls import Tls
from comity.server.wal_files import DiskFailedError, DiskFullError, NoFiles, WalFiles

RETRY_FULL_DISK_S = 1.0
SPARED_BYTES = 1 << 20
"""What the state engine writes is larger than what the last of the reserve is for."""
WORKER_STOP_S = 5.0
INLINE_SYNC_NS = 2_000_000
"""While the disk is this quick, waiting for it costs less than handing the write to a thread and back."""
LARGE_WRITE_BYTES = 64 << 10
LARGE_INLINE_SYNC_NS = 4_000_000
"""A large write keeps the processors busy enough: for it the disk only has to be this quick on average."""
SYNCS_TO_AVERAGE = 8


class AsyncioDriver(HostLoop):
    """Runs one host on the current event loop until it stops or fails.

    advertised: the peer address others can dial, where the membership does not say.
    """

    def __init__(
        self,
        host: Host,
        files: WalFiles | NoFiles,
        note: Callable[..., None],
        advertised: str = "",
        secret: ClusterKeyFile | None = None,
        tls: Tls | None = None,
        audit: AuditLog | None = None,
        headroom: Headroom | None = None,
        peer_addresses: Mapping[int, str] | None = None,
    ) -> None:
        super().__init__(host, note)
        self.files = files
        self.headroom = headroom
        self.clients = ClientPort(self)
        self._secret = secret or ClusterKeyFile()
        self.peers = PeerPort(self, self._secret, advertised, tls, peer_addresses)
        self.settled = False
        """Whether, once closed, no thread uses the engine or the log's files any more."""
        self._journal = Worker(self.loop, "comity-journal")
        self._checks = Worker(self.loop, "comity-checks")
        self._records = Worker(self.loop, "comity-audit")
        self._errands = EngineCallPool(self)
        self._audit = audit
        self._sync_ns = 0
        self._average_ns = 0
        self._making_room = False
        self._low = False
        """Whether the reserve is in use, and will be made whole as soon as there is room."""
        self._closed = False

    def start(self) -> None:
        """The first turn."""
        self.enter(self.host.start)
        self.flush()
        self._restore()

    def carry_out(self, turn: Turn) -> None:
        """Send, answer, write and begin what a turn asks for."""
        # Frames first: the followers' disks then work while ours does.
        self.peers.send(turn.frames)
        clients = self.clients
        for number, data in turn.replies:
            clients.write(number, data)
        for number in turn.resume:
            clients.resume(number)
        for number in turn.close:
            clients.close(number)
        for job in turn.jobs:
            self._run(job)
        for number, work in turn.work:
            self._checks.submit(work, partial(self._worked, number))
        for errand in turn.errands:
            self._errands.submit(errand)
        if turn.audit and self._audit is not None:
            audit, lines = self._audit, turn.audit
            self._records.submit(lambda: audit.append(lines), partial(self._audited, audit, len(lines)))
        if turn.links is not None:
            self.peers.keep(turn.links)
        if turn.cluster_key and not (self.host.chartered and self._secret.text):
            # A liar that leads the control group could tell each node another, and so end all links.
            self.peers.introductions.adopt(turn.cluster_key)
        host = self.host
        if host.fatal is not None:
            self.fail(host.fatal)
        elif host.stopped:
            self.ended.set()
        if turn.journal is not None and self.fatal is None:
            if turn.frames or turn.replies:
                # What was written to sockets leaves when this callback ends; the disk waits for that.
                self.loop.call_soon(self._append, turn.journal)
            else:
                self._append(turn.journal)
        if self.fatal is None and not host.stopped:
            self.arm(host.deadline_ns)

    # -- disk

    def _append(self, order: JournalWrite) -> None:
        """Make a write durable: here while the disk is quick and no segment is made, else off the loop."""
        if self.fatal is not None or self._closed:
            return
        quick = self._sync_ns < INLINE_SYNC_NS or (
            len(order.data) >= LARGE_WRITE_BYTES and self._average_ns < LARGE_INLINE_SYNC_NS
        )
        if quick and not order.creates and not self._journal.waiting:
            try:
                self.files.append(order)
            except Exception as error:  # noqa: BLE001 - judged below, as the thread's would be
                self._appended(order, error)
            else:
                self._appended(order, None)
            return
        self._journal.submit(lambda: self.files.append(order), lambda error: self._appended(order, error))

    def _appended(self, order: JournalWrite, error: BaseException | None) -> None:
        if self.fatal is not None:
            return
        if error is None:
            took_ns = self.files.sync_ns
            self.host.metrics.observe_sync(took_ns)
            if not order.creates:
                # A slow write counts at once, quick ones win slowly: a bad disk must not stall us often.
                self._sync_ns = max(took_ns, self._sync_ns - (self._sync_ns - took_ns) // 64)
                self._average_ns += (took_ns - self._average_ns) // SYNCS_TO_AVERAGE
            if order.removes:
                self._engine.submit(lambda: self.files.remove(order.removes), self._removed)
            if self.files.short:
                self._ran_low(self.files.short)
            elif self.headroom is not None and (shortage := self.headroom.logged(len(order.data))):
                self._ran_low(shortage)
            if self.files.wants_room and not self._making_room:
                self._making_room = True
                self._engine.submit(self.files.extend, self._made_room)
            # Acknowledgements wait for this: no other event of this loop iteration is worth waiting for.
            if self.enter(self._written, order.sequence):
                self.flush()
            elif self.fatal is None:
                self.arm(self.host.deadline_ns)
        elif isinstance(error, DiskFullError):
            self.tell(self.host.journal_failed, order.sequence, str(error))
            self.loop.call_later(RETRY_FULL_DISK_S, self._append, order)
        elif isinstance(error, DiskFailedError):
            self.fail(str(error))
        else:
            self.fail(f"the write-ahead log failed: {error!r}", error)

    def _written(self, sequence: int) -> bool:
        self.host.journal_written(sequence)
        return self.host.wants_turn()

    def _removed(self, error: BaseException | None) -> None:
        if error is not None:
            self.fail(str(error))

    def _made_room(self, error: BaseException | None) -> None:
        # Room that could not be made is made when it is needed.
        self._making_room = False

    def _ran_low(self, reason: str) -> None:
        """The reserve or the headroom is in use: the host accepts no new data until both are restored."""
        self.tell(self.host.disk.ran_low, reason)
        if not self._low:
            self._low = True
            self.loop.call_later(RETRY_FULL_DISK_S, self._restore)

    def _restore(self) -> None:
        if not self._closed:
            self._engine.submit(self.files.restore, self._restored)

    def _restored(self, error: BaseException | None) -> None:
        was_low, self._low = self._low, False
        reason = self.files.short
        if not reason and self.headroom is not None and not self._closed:
            reason = self.headroom.shortage(resuming=was_low)
        if reason:
            self._ran_low(reason)
        elif was_low:
            self.tell(self.host.disk_has_room)

    def _audited(self, audit: AuditLog, count: int, error: BaseException | None) -> None:
        self.tell(self.host.audit.written, count, audit.head, "" if error is None else str(error))

    def _worked(self, number: int, error: BaseException | None) -> None:
        self.tell(self.host.worked, number)

    def _run(self, job: Job) -> None:
        self._engine.submit(job.run, lambda error: self._ran(job, error))

    def _ran(self, job: Job, error: BaseException | None) -> None:
        self.tell(
            self.host.job_done, job.number, None if error is None else f"{type(error).__name__}: {error}"
        )
        if self.host.jobs.lacks_room and self.files.spare(
            SPARED_BYTES, "the storage engine is out of disk space"
        ):
            self._ran_low(self.files.short)

    # -- the end

    def stop(self) -> None:
        """Begin a graceful stop; `ended` is set when it is done."""
        self.tell(self.host.stop)

    async def close(self) -> None:
        """Close every socket and thread. Answers already given are flushed, for a moment."""
        await self.clients.shut()
        self.peers.shut()
        self._errands.close()
        if self._timer is not None:
            self._timer.cancel()
        self._closed = True  # A write that waits, for room or for its turn, must not open the files again.
        workers = (self._journal, self._engine, self._checks, self._records)
        ended = [worker.stop(WORKER_STOP_S) for worker in workers]
        self.settled = all(ended)
        if self.settled:
            self.files.close()
            if self._audit is not None:
                self._audit.close()
