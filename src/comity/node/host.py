"""The host: one node without I/O. Stimuli in, one `Turn` out; the shell does the rest.

Everything between the bytes of clients, peers and the disk is here or below: batching, group commit,
gating on durability, routing, sessions, deadlines. So all of it is simulated as it is served.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from comity.formats.frames import MAX_MESSAGES
from comity.keyspaces.options import AnyProtocol
from comity.node.assemble import Components, DriverHooks
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.runtime import messages
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.node.runtime.turn import Envelope, Turn
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER, REASON_INVALID, Operation, Outcome, Record, Refused, TransferLeadership
from comity.store.engines import Engine
from comity.store.errors import StateError
from comity.store.limits import StoreLimits

COPIED_PART = 32
"""So small a part of a segment may the log of one keyspace be that is copied into the next one."""
PASSES_PER_TURN = 4
APPLY_BYTES_PER_TURN = 64 << 10
"""Shared by the groups that had more to apply than they did in the turn before."""
MANAGED = "the metadata group manages the replicas of this keyspace; use KEYSPACE ALTER"
STOP_GRACE_NS = 3_000_000_000


class Host(Components):
    """The event loop of one node over its `Components`. `server/` and `simulator/` hold its I/O drivers."""

    def __init__(
        self,
        config: HostConfig,
        journal: WriteAheadLog,
        engine: Engine,
        protocols: Mapping[str, AnyProtocol],
        seed: int,
        note: Callable[..., None] | None = None,
        limits: StoreLimits | None = None,
        hooks: DriverHooks | None = None,
    ) -> None:
        if objection := config.formats.unsupported_reason(journal.format or config.formats.oldest, "the log"):
            raise StateError(objection)
        journal.begin(config.formats.oldest)
        context = NodeContext(config, journal.incarnation, journal.format, note or (lambda *_, **__: None))
        super().__init__(
            context, config, journal, engine, protocols, seed, limits or StoreLimits(), hooks or DriverHooks()
        )
        self.metrics = context.metrics
        self.incarnation = context.incarnation
        self.stopped = False
        self.deadline_ns = 0
        """The latest time at which the I/O driver must call `wake`."""
        self._behind = 0
        """How many groups had entries left to apply at the end of the last turn."""
        self._stop_deadline_ns = NEVER
        self._system_ms = 0

    @property
    def fatal(self) -> str | None:
        """Why this node must stop at once, or None."""
        return self.context.fatal

    # -- time

    def at(self, now_ns: int, wall_ms: int) -> None:
        """Set the time, monotonic nanoseconds and Unix milliseconds, before any other stimulus."""
        self.context.now_ns = now_ns
        if wall_ms != self._system_ms:
            self._system_ms = wall_ms
            self.context.wall_ms = wall_ms + self.context.clock_correction_ms
            if wall_ms - now_ns // 1_000_000 not in self.clock.steady:
                self.clock.stepped(wall_ms - now_ns // 1_000_000)
        if now_ns >= self.access.until_ns:
            self.access.doubt()

    def wake(self) -> bool:
        """Time has passed; due deadlines are handled. False where that leaves nothing for a turn to do:
        deadlines are kept loosely, and a wake that came early costs no turn."""
        self.scheduler.on_timer()
        self.jobs.consider()
        self.context.timers.fire_due(self.context.now_ns)
        return self.wants_turn()

    def wants_turn(self) -> bool:
        """Whether the stimuli since the last turn left anything for one to do; where they did not,
        `deadline_ns` is up to date."""
        context = self.context
        if (
            context.stirred
            or self.across.waits
            or context.frames
            or self.peers.links_changed
            or context.stopping
            or self.clients.restless
            or self.jobs.waiting
            or context.begun
            or context.errands
            or self.audit.lines
            or (self.journal.due and not self.disk.behind)
            or context.fatal is not None
        ):
            return True
        self.deadline_ns = self._next_deadline()
        return False

    # -- life

    def start(self) -> None:
        """The first stimulus. Clients are served once the boot record is durable."""
        self.context.began_ns = self.context.now_ns
        self.audit.begin()
        if self.config.charters_only:
            self.directory.keep_only_chartered()
            self.journal.pinned = bool(self.journal.unclaimed())
        for served in self.directory.replicas.values():
            served.core.start(self.context.now_ns)
            self.context.stirred[served.key] = None
        self.keyspaces.start()
        if self.config.alerts and not self.config.charters_only:
            self.alarm.start()
        self.peers.members_changed()
        self.clock.start()
        self.context.note("host started", incarnation=self.incarnation)

    def begin_bootstrap(self) -> None:
        """Answer client commands with LOADING until `end_bootstrap` is called."""
        self.context.bootstrapping = True

    def end_bootstrap(self) -> None:
        """Accept client commands again after `begin_bootstrap`."""
        self.context.bootstrapping = False

    def stop(self) -> None:
        """Hand over leadership, make the state durable, then be `stopped`."""
        if self.context.stopping:
            return
        self.context.stopping = True
        self.farewell.begin()
        self._stop_deadline_ns = self.context.now_ns + STOP_GRACE_NS
        self.directory.hand_over()
        self.context.note("host stopping")

    def _continue_stop(self) -> None:
        """Stop once leadership is elsewhere (or time is up) and the state is durable."""
        self.farewell.wake()
        served = self.directory.active_groups()
        waiting = any(log.is_leader and log.can_transfer_leadership for log in self.directory.logs())
        busy = not self.context.refusing or not all(each.idle for each in served)
        if (waiting or busy) and self.context.now_ns < self._stop_deadline_ns:
            return
        if self.jobs.finish():
            self.stopped = True

    # -- disk

    def journal_written(self, sequence: int) -> None:
        """The write of the journal with this sequence is durable."""
        written = self.journal.written(sequence)
        if written is None:
            return
        context = self.context
        if not context.serving:
            context.serving = True
            context.moment += 1
        self.disk.written()
        if context.spans.writing:
            context.spans.written()
        for peer, (number, kind, body) in written.freed:
            context.send(peer, number, kind, body)
        for number, count in written.counts.items():
            served = self.directory.replicas.get(number)
            if served is not None:
                served.core.persisted(context.now_ns, count)
                self.scheduler.on_input(served)
        self.jobs.logged()

    def journal_failed(self, sequence: int, reason: str) -> None:
        """The journal cannot grow now; the shell keeps trying that write. New writes are refused."""
        self.metrics.journal_failures += 1
        self.context.note("journal write failed", sequence=sequence, reason=reason)
        self.disk.failed(reason)

    def disk_has_room(self) -> None:
        """Accept writes again and retry the postponed storage job, now that the disk reserve is restored."""
        if self.disk.has_room():
            self.jobs.try_now()

    def job_done(self, number: int, error: str | None = None) -> None:
        """A background job finished."""
        self.jobs.done(number, error)

    def worked(self, number: int) -> None:
        """Work of a turn is done, or has failed."""
        self.context.tasks.pop(number)()

    # -- people

    def administer(self, group: str, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Ask a group for a membership change or a transfer; done is called in some later turn."""
        served = self.directory.by_name[group.encode()]
        transfer = isinstance(operation, TransferLeadership)
        objection = self.keyspaces.objection(operation) if served is self.default else ""
        if served.uses_views or (group in self.control.catalogue.keyspaces and not transfer):
            objection = MANAGED
        if not objection and isinstance(served, LogReplicaBase):
            served.administer(operation, done)
        else:
            done(Refused(REASON_INVALID, objection or MANAGED))

    # -- the turn

    def turn(self) -> Turn:
        """Close the batch: everything the stimuli since the last turn led to, as effects."""
        context, clients, across = self.context, self.clients, self.across
        now = context.now_ns
        context.moment += 1
        again: dict[int, None] = {}
        share = APPLY_BYTES_PER_TURN // (self._behind or 1)
        for _ in range(PASSES_PER_TURN):
            if clients.resumable:
                self.client_input.resume()
            if across.waits:
                across.consider()
            stirred, context.stirred = context.stirred, {}
            if not stirred:
                break
            for key in stirred:
                served = self.directory.by_schedule_key(key)
                if served is None:
                    continue  # It was dropped: what its core has to say is for nobody.
                if isinstance(served, LocalReplica):
                    served.send_pending(now)
                    self._carry_out(served, now)
                    if served.committed and (context.frames or self.journal.due) and served.defer_apply():
                        # What leaves, and the disk, come first: a leader waits for them, nobody for this.
                        again[key] = None
                    elif served.apply(now, share):
                        again[key] = None
                self.scheduler.schedule(served)
            self.jobs.consider()
            self.keyspaces.consider()
            if self.scripts.waits:
                self.scripts.consider()
            if self.waiting.waiters:
                self.waiting.consider()
        self._behind = len(again)
        if context.stopping and not self.stopped:
            self._continue_stop()
        turn = Turn()
        clients.collect(turn)
        if self.journal.due and not self.disk.behind:
            turn.journal = self.journal.write(context.bounds.segment_bytes, self._checkpoint, self._compacted)
            self.disk.writing()
        if context.spans.unwritten and (turn.journal is not None or not self.journal.flying):
            context.spans.write_begins(due=turn.journal is not None)
        if context.frames:
            frames, context.frames = context.frames, {}
            if context.events.untold:
                context.events.announce(frames, self.peers.up)
            turn.frames = self._split(frames)
        turn.jobs = self.jobs.take()
        if self.audit.lines:
            turn.audit = self.audit.take()
        if context.begun:
            turn.work, context.begun = context.begun, []
        if context.errands:
            turn.errands, context.errands = context.errands, []
        if self.peers.links_changed:
            turn.links = self.peers.take_links()
        turn.cluster_key = self.keyspaces.secret.take()
        if again or clients.resumable or context.stirred or across.waits:
            context.stirred.update(again)
            self.deadline_ns = now
        else:
            self.deadline_ns = self._next_deadline()
        return turn

    def _next_deadline(self) -> int:
        deadline = min(self.jobs.deadline_ns(), self.context.timers.deadline_ns())
        if self.context.stopping and self.context.now_ns < self._stop_deadline_ns:
            # Once it has passed, only jobs are waited for.
            deadline = min(deadline, self._stop_deadline_ns, self.farewell.due_ns)
        heap = self.scheduler.heap
        return min(deadline, heap[0][0]) if heap else deadline

    def _carry_out(self, served: LocalReplica, now: int) -> None:
        """The effects of one core, under the duties of their lanes."""
        effects = served.core.take(now)
        records = served.records()
        if records:
            self.journal.add(served.number, records)
        if not effects:
            return
        number = served.number
        encode = served.protocol.codec.encode
        if effects.write:
            self.journal.add(number, effects.write)
            if served.traced_entries:
                served.on_wal_write(effects.write)
        encoded: dict[int, bytes] = {}
        for send in effects.send:
            key = id(send.message)
            body = encoded.get(key)
            if body is None:
                body = encoded[key] = encode(send.message)
            self.context.send(send.peer, number, messages.KIND_CORE, body)
        for send in effects.send_durable:
            key = id(send.message)
            body = encoded.get(key)
            if body is None:
                body = encoded[key] = encode(send.message)
            if not self.journal.gate(send.peer, (number, messages.KIND_CORE, body)):
                self.context.send(send.peer, number, messages.KIND_CORE, body)
        if effects.apply:
            served.commit(effects.apply)
        for reply in effects.reply:
            asked = served.core_callbacks.pop(reply.request, None)
            if asked is not None:
                asked(reply.outcome)
        for request in effects.snapshot:
            served.snapshot(request)

    def _split(self, frames: dict[int, list[Envelope]]) -> list[tuple[int, list[Envelope]]]:
        """One frame per peer, or several where they would pass the bound."""
        limit = self.config.bounds.frame_bytes
        result = []
        for peer, envelopes in frames.items():
            size = 0
            part: list[Envelope] = []
            for envelope in envelopes:
                length = len(envelope[2]) + 16
                if part and (size + length > limit or len(part) == MAX_MESSAGES):
                    result.append((peer, part))
                    part, size = [], 0
                part.append(envelope)
                size += length
            result.append((peer, part))
        return result

    def _checkpoint(self) -> list[tuple[int, Record]]:
        bounds = self.config.bounds
        groups = self.directory.replicas.values()
        records = [(served.number, record) for served in groups for record in served.checkpoint()]
        most, self.reclaimer.copy_bytes = self.reclaimer.copy_bytes, 0
        if self.journal.size > bounds.log_bytes:
            # A keyspace that nobody writes to keeps its last entries: copied, they keep no segment.
            most = max(most, bounds.segment_bytes // COPIED_PART)
        if most:
            records += [
                (served.number, record) for served in groups for record in served.retained_records(most)
            ]
        return records

    def _compacted(self, number: int) -> int:
        served = self.directory.replicas.get(number)
        # Records of a keyspace this node no longer serves pin their segments: they are not ours to drop.
        return served.compaction_index() if served is not None else 0

    def check(self) -> None:
        """Audit every group; raises `InvariantBroken` or `AssertionError`."""
        for served in self.directory.replicas.values():
            served.check()
        self.clients.check()
        assert not self.context.metrics.defects, "a command has shown a defect"
        self.waiting.check()
        self.context.timers.check()
