"""The fast path of a follower: from an Append to a WAL write, and from there to the acknowledgement."""

from __future__ import annotations

from comity.node.fast_path.replica import DECLINED, StableReplica, encode
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.outgoing_frames import pack_frames
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import fast_path
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, Message, ReadIndexReply
from comity.replica import NEVER, NodeId


class Follower(StableReplica):
    """A stable follower."""

    may_postpone = False
    """True only if nothing waits for entries to be applied."""
    acknowledgement: Envelope
    """The message that waits for the write `write_sequence`."""

    def is_stable(self) -> bool:
        replica = self.replica
        self.may_postpone = replica.may_postpone_entries
        # Entries that wait for another reason than `LazyApply` need a turn.
        has_backlog = replica.committed_entries and replica.lazy.deadline_ns == NEVER
        return self.context.events.is_announced_to((replica.leader,)) and not (
            has_backlog or replica.is_standby or replica.traced_entries
        )

    def send_pending(self) -> Turn | None:
        """Forward the open batch to the leader, and ask it for a read index."""
        context, core, replica = self.context, self.core, self.replica
        if replica.committed_entries or replica.reads.awaiting_apply or self.node.jobs.needs_tick:
            self.leave()
            return None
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
        return Turn(frames)

    def receive(self, peer: NodeId, message: Message) -> Turn | None:
        now_ns = self.context.now_ns
        if type(message) is Append:
            if not (
                self.wal.can_write_one(self.wal_limit_bytes)
                and (record := fast_path.on_append(self.core, now_ns, peer, message))
            ):
                return DECLINED
            index = self.log.last
            self.acknowledgement = envelope = (
                self.number,
                KIND_CORE,
                encode(AppendReply(message.term, index)),
            )
            write = self.wal.write_one(self.number, index, record, [(peer, envelope)])
            self.write_sequence = write.sequence
            self.node.disk.writing_since_ns = now_ns
            turn = Turn([], write)
        elif type(message) is Heartbeat:
            reply = fast_path.on_heartbeat(self.core, now_ns, peer, message)
            if reply is None:
                return DECLINED
            turn = Turn([(peer, [(self.number, KIND_CORE, encode(reply))])] if message.round else [])
        elif type(message) is ReadIndexReply and message.term == self.core.term and not message.refused:
            return self._on_read_index_reply(peer, message)
        else:
            return DECLINED
        if message.commit > self.log.commit:
            replica, entry = self.replica, self.log.commit_next()
            replica.committed_entries.append(entry)
            replica.committed_bytes += len(entry.payload)
            if not (self.may_postpone and replica.lazy.postpone(now_ns, entry, replica.committed_bytes)):
                turn.replies = self._apply().replies
            elif len(replica.committed_entries) == 1:
                self.context.groups_with_postponed_entries[self.number] = None
                if replica.lazy.deadline_ns < replica.scheduled_ns:
                    self.schedule()
        return turn

    def on_wal_written(self) -> Turn:
        self.log.all_persisted()
        return Turn([(self.replica.leader, [self.acknowledgement])])

    def _apply(self) -> Turn:
        """Apply the queued entries, and return the replies."""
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
            return Turn()  # No client waits here.
        if not self.may_postpone:
            self.schedule()
            self.may_postpone = replica.may_postpone_entries
        return self.with_replies([])

    def _on_read_index_reply(self, peer: NodeId, message: ReadIndexReply) -> Turn:
        """Answer the reads, unless entries must be applied first."""
        core, replica = self.core, self.replica
        core.on_read_index_reply(self.context.now_ns, peer, message)
        if core.effects.apply or core.read_index.waiting_reads or replica.committed_entries:
            self.leave()
            return Turn()
        self.complete_reads()
        self.schedule()
        return self.with_replies([])
