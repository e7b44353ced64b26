"""The event loop of one node, without I/O.

An I/O driver sets the time, reports input events (client bytes, peer frames, completed disk writes), and
calls `Host.turn` to collect the resulting I/O. Batching, group commit, durability ordering, routing and
deadlines all happen here or below, so the simulator runs the same code as the server.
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
"""A group's remaining log is copied into a new WAL segment if it is at most 1/N of the segment size."""
PASSES_PER_TURN = 4
APPLY_BYTES_PER_TURN = 64 << 10
"""The apply budget of one pass, divided among the groups that had a backlog in the previous turn."""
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
        """The latest time at which the I/O driver must call `on_timer`."""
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
        """Set the monotonic and the Unix time. The I/O driver calls this before reporting any event."""
        self.context.now_ns = now_ns
        if wall_ms != self._system_ms:
            self._system_ms = wall_ms
            self.context.wall_ms = wall_ms + self.context.clock_correction_ms
            # A change in the offset between the two clocks means that the system clock was stepped.
            if wall_ms - now_ns // 1_000_000 not in self.clock.drift_range:
                self.clock.on_clock_step(wall_ms - now_ns // 1_000_000)
        # Expire the ACL lease now: commands may arrive before the timer fires.
        if now_ns >= self.access.until_ns:
            self.access.doubt()

    def wake(self) -> bool:
        """Fire the timers that are due, and return whether a turn is needed.

        Deadlines may be conservative, so a call that comes early returns False and saves a turn.
        """
        self.scheduler.on_timer()
        self.jobs.consider()
        self.context.timers.fire_due(self.context.now_ns)
        return self.wants_turn()

    def wants_turn(self) -> bool:
        """Return whether there is work for a turn. If there is none, also update `deadline_ns`."""
        context = self.context
        if (
            context.stirred
            or self.across.has_pending_work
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

    # -- startup and shutdown

    def start(self) -> None:
        """Start all components. Clients are served once the boot record is durable."""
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
        """Begin a graceful shutdown: drain clients, transfer leadership, sync the state, then set
        `stopped`.
        """
        if self.context.stopping:
            return
        self.context.stopping = True
        self.farewell.begin()
        self._stop_deadline_ns = self.context.now_ns + STOP_GRACE_NS
        self.directory.hand_over()
        self.context.note("host stopping")

    def _continue_stop(self) -> None:
        """Finish the shutdown once the groups are idle and led elsewhere, or the grace period is over."""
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
        """Handle a durable WAL write: release the messages that waited for it and notify the cores."""
        written = self.journal.written(sequence)
        if written is None:
            return
        context = self.context
        # The first write carries the boot record, so the new incarnation is now durable.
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
        """Handle a failed WAL write. The I/O driver retries it, and client writes are rejected meanwhile."""
        self.metrics.journal_failures += 1
        self.context.note("journal write failed", sequence=sequence, reason=reason)
        self.disk.failed(reason)

    def disk_has_room(self) -> None:
        """Accept writes again and retry the postponed storage job, now that the disk reserve is restored."""
        if self.disk.has_room():
            self.jobs.try_now()

    def job_done(self, number: int, error: str | None = None) -> None:
        """Handle the completion of a storage job. `error` is None if the job succeeded."""
        self.jobs.done(number, error)

    def worked(self, number: int) -> None:
        """Handle the completion, successful or not, of a task from `Turn.tasks`."""
        self.context.tasks.pop(number)()

    # -- administration

    def administer(self, group: str, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Start a membership change or a leadership transfer in a group, and call `done` with its outcome."""
        served = self.directory.by_name[group.encode()]
        transfer = isinstance(operation, TransferLeadership)
        objection = self.keyspaces.membership_rejection(operation) if served is self.default else ""
        if served.uses_views or (group in self.control.catalogue.keyspaces and not transfer):
            objection = MANAGED
        if not objection and isinstance(served, LogReplicaBase):
            served.administer(operation, done)
        else:
            done(Refused(REASON_INVALID, objection or MANAGED))

    # -- the turn

    def turn(self) -> Turn:
        """Process all input since the last turn, and return the I/O that the driver must perform."""
        context, clients, across = self.context, self.clients, self.across
        now = context.now_ns
        context.moment += 1
        again: dict[int, None] = {}
        share = APPLY_BYTES_PER_TURN // (self._behind or 1)
        # Applying entries answers clients, whose queued commands then make more groups dirty.
        for _ in range(PASSES_PER_TURN):
            if clients.resumable:
                self.client_input.resume()
            if across.has_pending_work:
                across.tick()
            stirred, context.stirred = context.stirred, {}
            if not stirred:
                break
            for key in stirred:
                served = self.directory.by_schedule_key(key)
                if served is None:
                    continue  # The group was dropped after it was marked dirty.
                if isinstance(served, LocalReplica):
                    served.send_pending(now)
                    self._carry_out(served, now)
                    if served.committed and (context.frames or self.journal.due) and served.defer_apply():
                        # Send messages and write the WAL first: the leader waits for those, but not for this
                        # apply.
                        again[key] = None
                    elif served.apply(now, share):
                        again[key] = None
                self.scheduler.schedule(served)
            self.jobs.consider()
            self.keyspaces.tick()
            if self.scripts.has_pending_work:
                self.scripts.tick()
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
        turn.cluster_key = self.keyspaces.cluster_key.poll_new_key()
        # If work is left over, ask for another turn immediately.
        if again or clients.resumable or context.stirred or across.has_pending_work:
            context.stirred.update(again)
            self.deadline_ns = now
        else:
            self.deadline_ns = self._next_deadline()
        return turn

    def _next_deadline(self) -> int:
        deadline = min(self.jobs.deadline_ns(), self.context.timers.deadline_ns())
        if self.context.stopping and self.context.now_ns < self._stop_deadline_ns:
            # After the grace period only storage jobs remain, and an expired deadline would spin the loop.
            deadline = min(deadline, self._stop_deadline_ns, self.farewell.due_ns)
        heap = self.scheduler.heap
        return min(deadline, heap[0][0]) if heap else deadline

    def _carry_out(self, served: LocalReplica, now: int) -> None:
        """Drain a core's effects into the WAL, the outgoing frames and the apply queue.

        Messages in `send` leave with this turn. Those in `send_durable` wait until all WAL records queued
        before them are durable.
        """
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
        # A message that is broadcast to several peers is encoded only once.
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
        """Pack each peer's envelopes into frames that respect the size and message count limits."""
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
        """Return the records with which a new WAL segment starts."""
        bounds = self.config.bounds
        groups = self.directory.replicas.values()
        records = [(served.number, record) for served in groups for record in served.checkpoint()]
        most, self.reclaimer.copy_bytes = self.reclaimer.copy_bytes, 0
        if self.journal.size > bounds.log_bytes:
            # An idle group keeps its last entries. Copying them forward lets their old segment be deleted.
            most = max(most, bounds.segment_bytes // COPIED_PART)
        if most:
            records += [
                (served.number, record) for served in groups for record in served.retained_records(most)
            ]
        return records

    def _compacted(self, number: int) -> int:
        served = self.directory.replicas.get(number)
        # A group that is not running here reports 0, so its records keep their segments on disk.
        return served.compaction_index() if served is not None else 0

    def check(self) -> None:
        """Check the invariants of all components. Raise `InvariantBroken` or `AssertionError` on a
        violation.
        """
        for served in self.directory.replicas.values():
            served.check()
        self.clients.check()
        assert not self.context.metrics.defects, "a command has shown a defect"
        self.waiting.check()
        self.context.timers.check()
