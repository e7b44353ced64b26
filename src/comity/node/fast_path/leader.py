"""The fast path of a leader: from a batch to frames and a WAL write, and from an acknowledgement to replies."""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.fast_path.replica import DECLINED, StableReplica, encode
from comity.node.groups.log.reads import ROUND_TIMEOUT_NS
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import fast_path
from comity.protocols.raft.messages import AppendReply, HeartbeatReply, Message, ReadIndex
from comity.replica import NEVER, Committed, NodeId
from comity.store.batches import encode_proposal


class Leader(StableReplica):
    """A stable leader. Its heartbeat timer fires before any request can time out, so requests set no timer."""

    __slots__ = ()

    def is_stable(self) -> bool:
        replica = self.replica
        heartbeat_ns = self.core.options.heartbeat_ns
        return (
            not (replica.committed_entries or replica.traced_entries or replica.writes.forwarded)
            and heartbeat_ns <= min(replica.bounds.request_deadline_ns, ROUND_TIMEOUT_NS)
            and self.context.events.is_announced_to(self.core.followers.progress)
        )

    def send_pending(self) -> Turn | None:
        """Propose the open batch, or start a ReadIndex round. Doing both takes a turn."""
        context, replica = self.context, self.replica
        writes, reads = replica.writes, replica.reads
        if replica.eviction.budget is not None:
            replica.eviction.tick()
        if writes.linger.until_ns != NEVER:
            writes.linger.tick(context.now_ns, writes.waiting_commands)
        if reads.awaiting_round and not reads.held:
            if not (writes.waiting_commands and not writes.held) and not writes.has_unsent_batches:
                return self._start_read_round()
        elif self._can_append() and (batch := writes.take_sole_batch()):
            context.dirty_groups.clear()
            return self._append(batch)
        return self.leave()

    def on_forward(self, peer: NodeId, body: bytes | memoryview) -> Turn | None:
        writes = self.replica.writes
        writes.on_forward(peer, body)
        if self._can_append() and (batch := writes.take_sole_forwarded_batch()):
            return self._append(batch)
        return self.leave()

    def _can_append(self) -> bool:
        return self.node.wal.can_write_one(self.context.bounds.segment_bytes) and fast_path.can_append(
            self.core
        )

    def _append(self, batch: bytes) -> Turn:
        """Append a batch to the log, and return the frames for the followers with the WAL write."""
        context, core, node = self.context, self.core, self.node
        payload = encode_proposal(
            context.wall_ms, [batch], context.format, context.request_limits.string_bytes
        )
        record, message = fast_path.append(core, context.now_ns, payload)
        self.replica.writes.last_proposal_index = index = core.log.last
        write = node.wal.write_one(self.number, index, record, [])
        self.write_sequence = write.sequence
        node.disk.writing_since_ns = context.now_ns
        envelopes: list[Envelope] = [(self.number, KIND_CORE, encode(message))]
        turn = Turn([], write)
        for peer in core.followers.peers:
            turn.frames.append((peer.node, envelopes))
        return turn

    def on_wal_written(self) -> Turn | None:
        entries = fast_path.on_own_write(self.core)
        return self._on_commit(entries) if entries else None

    def receive(self, peer: NodeId, message: Message) -> Turn | None:
        core, now_ns = self.core, self.context.now_ns
        if type(message) is AppendReply:
            entries = fast_path.on_append_reply(core, now_ns, peer, message)
            if entries:
                return self._on_commit(entries)
            return DECLINED if entries is None else None
        if type(message) is HeartbeatReply:
            if not fast_path.on_heartbeat_reply(core, now_ns, peer, message):
                return DECLINED
        elif type(message) is ReadIndex and message.term == core.term and peer != core.node:
            core.on_read_index(now_ns, peer, message)
        else:
            return DECLINED
        return self._continue_reads()

    def _on_commit(self, entries: Sequence[Committed]) -> Turn:
        """Announce and apply committed entries, and return the replies."""
        core, replica = self.core, self.replica
        core.rounds.announce_commit(self.context.now_ns, core.options.eager_commit)
        frames = self.take_messages() if core.effects.send else []
        if self.commit(entries):
            self.apply()
            deadline_ns = min(
                core.rounds.commit_deadline_ns, replica.writes.linger.until_ns, replica.expiry_deadline_ns()
            )
            if deadline_ns < replica.scheduled_ns or replica.reads.awaiting_round:
                self.schedule()
        return self.with_replies(frames)

    def _start_read_round(self) -> Turn | None:
        context, replica = self.context, self.replica
        if replica.reads.awaiting_apply:
            return self.leave()
        context.dirty_groups.clear()
        replica.reads.start_round(context.now_ns)
        if replica.reads.awaiting_round:
            self.schedule()
        return self._continue_reads()

    def _continue_reads(self) -> Turn | None:
        """Start the heartbeat round that reads wait for, and answer the reads that a round has confirmed."""
        core, replica = self.core, self.replica
        if core.followers.has_pending_sends:
            fast_path.send_read_round(core, self.context.now_ns)
            if core.read_quorum.deadline_ns < replica.scheduled_ns:
                self.schedule()
        effects = core.effects
        if not effects.reply:
            return Turn(self.take_messages()) if effects.send else None
        self.complete_reads()
        if replica.reads.awaiting_round or replica.reads.linger.until_ns < replica.scheduled_ns:
            self.schedule()
        return self.with_replies(self.take_messages() if effects.send else [])
