"""The fast path of a follower: from an Append to a WAL write, and from there to the acknowledgement."""

from __future__ import annotations

from comity.node.fast_path.replica import SLOW_WRITE_NS, StableReplica, encode
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.outgoing_frames import pack_frames
from comity.node.runtime.turn import Envelope
from comity.protocols.raft.fast_path import StableFollower
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, Message, ReadIndexReply
from comity.replica import NEVER, NodeId
from comity.replica.logged import COMMAND
from comity.store.payloads.batches import INTERNAL_COMMAND_PREFIX


class Follower(StableReplica):
    """A stable follower. It acknowledges a new entry before it applies earlier ones, because the leader waits
    only for the former.
    """

    rules: StableFollower
    may_postpone: bool
    """True only if nothing waits for entries to be applied."""
    acknowledgement: Envelope
    """The message that waits for the last WAL write."""

    def is_stable(self) -> bool:
        replica = self.replica
        self.rules, self.may_postpone = StableFollower(self.core), replica.may_postpone_entries
        # Entries that wait for another reason than `LazyApply` need a turn.
        has_backlog = replica.committed_entries and replica.lazy.deadline_ns == NEVER
        return self.context.events.is_announced_to((replica.leader,)) and not (
            has_backlog or replica.is_standby or replica.traced_entries
        )

    def send_pending(self) -> None:
        """Forward the open batch to the leader, and ask it for a read index."""
        context, core, replica = self.context, self.core, self.replica
        if replica.committed_entries or replica.reads.awaiting_apply or self.node.jobs.needs_tick:
            self.leave()
            return
        context.dirty_groups.clear()
        context.admission_epoch += 1  # Postponed entries may have been applied.
        self.may_postpone = False
        replica.send_pending(context.now_ns)
        core.end_follower_turn(context.now_ns)
        self.schedule()
        frames = self.take_messages()
        if context.frames:
            frames += pack_frames(context.frames, context.bounds.frame_bytes)
            context.frames = {}
        self.send(frames)

    def receive(self, peer: NodeId, message: Message) -> bool:
        now_ns = self.context.now_ns
        log = self.log
        if type(message) is Append:
            wal = self.wal
            if not (
                wal.bytes_written < self.wal_limit_bytes
                and wal.inflight is None
                and (record := self.rules.on_append(now_ns, peer, message))
            ):
                return False
            frame = wal.write_one(self.number, log.last, record)
            acknowledgement = (self.number, KIND_CORE, encode(AppendReply(message.term, log.last)))
            if (took_ns := self.write_now(wal.last_sequence, frame)) is None:
                self.acknowledgement = acknowledgement
                self.start_write(frame, [(peer, acknowledgement)])
            else:
                self.broadcast((peer,), acknowledgement)
                log.all_persisted()
                if took_ns < SLOW_WRITE_NS:
                    self.record_fsync((now_ns, took_ns))
                else:
                    self.on_slow_write(took_ns)
        elif type(message) is Heartbeat:
            reply = self.rules.on_heartbeat(now_ns, peer, message)
            if reply is None:
                return False
            if message.round:
                self.broadcast((peer,), (self.number, KIND_CORE, encode(reply)))
        else:
            return type(message) is ReadIndexReply and self._on_read_index_reply(peer, message)
        if message.commit > log.commit:
            replica = self.replica
            entry = log.commit_next()
            replica.committed_entries.append(entry)
            replica.committed_bytes = size_bytes = replica.committed_bytes + len(entry.payload)
            if not (self.may_postpone and replica.lazy.postpone(now_ns, entry, size_bytes)):
                self._apply()
            elif replica.committed_entries[0] is entry:
                self.context.groups_with_postponed_entries[self.number] = None
                if replica.lazy.deadline_ns < replica.scheduled_ns:
                    self.schedule()
        return True

    def receive_appends(self, peer: NodeId, messages: list[Append]) -> bool:
        """Store several delayed entries in one WAL write, and acknowledge them together."""
        now_ns, log, wal = self.context.now_ns, self.log, self.wal
        if not (
            wal.bytes_written < self.wal_limit_bytes
            and wal.inflight is None
            and (records := self.rules.on_appends(now_ns, peer, messages))
        ):
            return False
        frame = wal.write_consecutive(self.number, log.last, records)
        self.acknowledgement = (self.number, KIND_CORE, encode(AppendReply(self.rules.term, log.last)))
        if (took_ns := self.write_now(wal.last_sequence, frame)) is None:
            self.start_write(frame, [(peer, self.acknowledgement)])
        else:
            self.on_wal_written()
            if took_ns < SLOW_WRITE_NS:
                self.record_fsync((now_ns, took_ns))
            else:
                self.on_slow_write(took_ns)
        self._commit_to(max(message.commit for message in messages))
        return True

    def _commit_to(self, index: int) -> None:
        """Commit the entries up to `index`, and apply or postpone them."""
        replica = self.replica
        entries = [self.log.commit_next() for _ in range(index - self.log.commit)]
        if not entries:
            return
        replica.commit(entries)
        if any(entry.kind != COMMAND or INTERNAL_COMMAND_PREFIX in entry.payload for entry in entries):
            self.leave()
        elif self.may_postpone and replica.lazy.postpone(
            self.context.now_ns, entries[-1], replica.committed_bytes
        ):
            self.context.groups_with_postponed_entries[self.number] = None
            self.schedule()
        else:
            self._apply()

    def on_wal_written(self) -> None:
        self.log.all_persisted()
        self.broadcast((self.replica.leader,), self.acknowledgement)

    def _apply(self) -> None:
        """Apply the queued entries, and send the replies."""
        replica = self.replica
        entries = replica.committed_entries
        replica.lazy.deadline_ns = NEVER
        if replica.committed_bytes < self.ordinary_bytes and self.apply_ordinary(entries):
            if replica.machine.applied == self.log.commit:
                entries.clear()
                replica.committed_bytes = 0
            while entries and entries[0].index <= replica.machine.applied:
                replica.committed_bytes -= len(entries.popleft().payload)
        if entries:
            self.apply_queued()
        elif self.may_postpone:
            return  # No client waits here.
        if not self.may_postpone:
            self.schedule()
            self.may_postpone = replica.may_postpone_entries
        self.send_replies()

    def _on_read_index_reply(self, peer: NodeId, message: ReadIndexReply) -> bool:
        """Answer the reads, unless entries must be applied first."""
        core, replica = self.core, self.replica
        if message.term != core.term or message.refused:
            return False
        core.on_read_index_reply(self.context.now_ns, peer, message)
        if core.effects.apply or core.read_index.waiting_reads or replica.committed_entries:
            self.leave()
        else:
            self.complete_reads()
            self.schedule()
            self.send_replies()
        return True
