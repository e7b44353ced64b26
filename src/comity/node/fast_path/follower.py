"""The fast path of a follower: from an Append to a WAL write, and from there to the acknowledgement."""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.fast_path.replica import DECLINED, StableReplica, encode
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.outgoing_frames import pack_frames
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import fast_path
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, Message, ReadIndexReply
from comity.replica import NEVER, Committed, NodeId


class Follower(StableReplica):
    """A stable follower."""

    __slots__ = ("_acknowledgement", "_may_postpone")

    def is_stable(self) -> bool:
        replica = self.replica
        self._may_postpone = replica.may_postpone_entries
        """True only if nothing waits for entries to be applied."""
        return not (replica.is_standby or replica.traced_entries) and self.context.events.is_announced_to(
            (replica.leader,)
        )

    def send_pending(self) -> Turn | None:
        """Forward the open batch to the leader, and ask it for a read index."""
        context, core, replica = self.context, self.core, self.replica
        if replica.committed_entries or replica.reads.awaiting_apply:
            return self.leave()
        context.dirty_groups.clear()
        self._may_postpone = False
        if replica.eviction.budget is not None:
            context.admission_epoch += 1
        replica.send_pending(context.now_ns)
        core.end_follower_turn(context.now_ns)
        self.schedule()
        frames = self.take_messages()
        if context.frames:
            frames += pack_frames(context.frames, context.bounds.frame_bytes)
            context.frames = {}
        return Turn(frames)

    def receive(self, peer: NodeId, message: Message) -> Turn | None:
        context, core = self.context, self.core
        if type(message) is Append:
            node = self.node
            if not node.wal.can_write_one(context.bounds.segment_bytes):
                return DECLINED
            record = fast_path.on_append(core, context.now_ns, peer, message)
            if record is None:
                return DECLINED
            index = core.log.last
            envelope: Envelope = (self.number, KIND_CORE, encode(AppendReply(message.term, index)))
            write = node.wal.write_one(self.number, index, record, [(peer, envelope)])
            self._acknowledgement = Turn([(peer, [envelope])])
            self.write_sequence = write.sequence
            node.disk.writing_since_ns = context.now_ns
            turn = Turn([], write)
        elif type(message) is Heartbeat:
            reply = fast_path.on_heartbeat(core, context.now_ns, peer, message)
            if reply is None:
                return DECLINED
            turn = Turn([(peer, [(self.number, KIND_CORE, encode(reply))])] if message.round else [])
        elif type(message) is ReadIndexReply and message.term == core.term and not message.refused:
            return self._on_read_index_reply(peer, message)
        else:
            return DECLINED
        if entries := fast_path.follow_commit(core, message.commit):
            self._on_commit(entries, turn)
        return turn

    def on_wal_written(self) -> Turn:
        self.core.log.all_persisted()
        return self._acknowledgement

    def _on_commit(self, entries: Sequence[Committed], turn: Turn) -> None:
        """Apply or postpone committed entries, and add the replies to `turn`."""
        if not self.commit(entries):
            return
        context, replica = self.context, self.replica
        lazy = replica.lazy
        if self._may_postpone and lazy.postpone(context.now_ns, entries[-1], replica.committed_bytes):
            context.groups_with_postponed_entries[self.number] = None
            if lazy.deadline_ns < replica.scheduled_ns:
                self.schedule()
            return
        lazy.deadline_ns = NEVER
        self.apply()
        if not self._may_postpone:
            self.schedule()
            self._may_postpone = replica.may_postpone_entries
        turn.replies = self.with_replies([]).replies

    def _on_read_index_reply(self, peer: NodeId, message: ReadIndexReply) -> Turn:
        """Apply the log up to the read index, and answer the reads."""
        core, turn = self.core, Turn()
        core.on_read_index_reply(self.context.now_ns, peer, message)
        entries, core.effects.apply = core.effects.apply, []
        if entries:
            self._on_commit(entries, turn)
        self.complete_reads()
        if core.read_index.waiting_reads:
            self.leave()
        self.schedule()
        turn.replies += self.with_replies([]).replies
        return turn
