"""The fast path of a leader: from a batch to frames and a WAL write, and from an ack to replies."""

from __future__ import annotations

from comity.node.fast_path.replica import DECLINED, Frames, StableReplica, encode
from comity.node.groups.log.reads import ROUND_TIMEOUT_NS
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import fast_path
from comity.protocols.raft.messages import AppendReply, HeartbeatReply, Message, ReadIndex
from comity.replica import NEVER, NodeId
from comity.store.batches import encode_proposal


class Leader(StableReplica):
    """A stable leader. Its heartbeat timer fires before a request can time out, so those set no timer."""

    announces_at_once = True
    """False only if no follower has to learn of a commit at once."""

    def is_stable(self) -> bool:
        replica, core, now_ns = self.replica, self.core, self.context.now_ns
        peers, writes = core.followers.peers, replica.writes
        self.announces_at_once = (
            core.options.eager_commit
            or not peers
            or any(peer.eager_commit_until_ns > now_ns for peer in peers)
        )
        return (
            not (replica.committed_entries or replica.traced_entries)
            and not (writes.forwarded or writes.large_entry_pending)
            and core.options.heartbeat_ns <= min(replica.bounds.request_deadline_ns, ROUND_TIMEOUT_NS)
            and self.context.events.is_announced_to(core.followers.progress)
        )

    def send_pending(self) -> Turn | None:
        """Propose the open batch, or start a ReadIndex round. Doing both takes a turn."""
        replica = self.replica
        writes = replica.writes
        if replica.eviction.budget is not None:
            replica.eviction.tick()
        if writes.linger.until_ns != NEVER:
            writes.linger.tick(self.context.now_ns, writes.waiting_commands)
        if replica.reads.awaiting_round and not replica.reads.held:
            if not (writes.waiting_commands and not writes.held) and not writes.has_unsent_batches:
                return self._start_read_round()
        elif (
            self.wal.can_write_one(self.wal_limit_bytes)
            and fast_path.can_append(self.core)
            and (batch := writes.take_sole_batch())
        ):
            return self._append(batch)
        self.leave()
        return None

    def on_forward(self, peer: NodeId, body: bytes | memoryview) -> Turn | None:
        writes = self.replica.writes
        writes.on_forward(peer, body)
        self.announces_at_once = True
        if (
            self.wal.can_write_one(self.wal_limit_bytes)
            and fast_path.can_append(self.core)
            and self.replica.eviction.budget is None
            and (batch := writes.take_sole_forwarded_batch())
        ):
            return self._append(batch)
        self.leave()
        return None

    def _append(self, batch: bytes) -> Turn:
        """Append a batch to the log, and return the frames for the followers with the WAL write."""
        context, core = self.context, self.core
        context.dirty_groups.clear()
        string_bytes = context.request_limits.string_bytes
        payload = encode_proposal(context.wall_ms, [batch], context.format, string_bytes)
        record, message = fast_path.append(core, context.now_ns, payload)
        self.replica.writes.last_proposal_index = index = self.log.last
        write = self.wal.write_one(self.number, index, record, [])
        self.write_sequence = write.sequence
        self.node.disk.writing_since_ns = context.now_ns
        envelopes: list[Envelope] = [(self.number, KIND_CORE, encode(message))]
        frames = []
        for peer in core.followers.peers:
            frames.append((peer.node, envelopes))  # noqa: PERF401 - a comprehension is a further call
        return Turn(frames, write)

    def on_wal_written(self) -> Turn | None:
        return self._commit() if fast_path.on_own_write(self.core) else None

    def receive(self, peer: NodeId, message: Message) -> Turn | None:
        if type(message) is AppendReply:
            commits = fast_path.on_append_reply(self.core, self.context.now_ns, peer, message)
            return self._commit() if commits else DECLINED if commits is None else None
        core = self.core
        if type(message) is HeartbeatReply:
            if not fast_path.on_heartbeat_reply(core, self.context.now_ns, peer, message):
                return DECLINED
        elif type(message) is ReadIndex and message.term == core.term and peer != core.node:
            core.on_read_index(self.context.now_ns, peer, message)
        else:
            return DECLINED
        return self._continue_reads()

    def _commit(self) -> Turn:
        """Commit, announce and apply the last entry, and return the replies."""
        replica, rounds = self.replica, self.core.rounds
        entry = self.log.commit_next()
        frames: Frames = []
        if self.announces_at_once:
            rounds.announce_commit(self.context.now_ns, self.core.options.eager_commit)
            frames = self.take_messages()
        elif rounds.commit_deadline_ns == NEVER:
            rounds.commit_deadline_ns = self.context.now_ns + rounds.commit_notice_delay_ns
        if not (len(entry.payload) < self.ordinary_bytes and self.apply_ordinary((entry,))):
            replica.commit((entry,))
            self.apply_queued()
        deadline_ns = min(
            rounds.commit_deadline_ns, replica.writes.linger.until_ns, replica.expiry_deadline_ns()
        )
        if deadline_ns < replica.scheduled_ns or replica.reads.awaiting_round:
            self.schedule()
        return self.with_replies(frames)

    def _start_read_round(self) -> Turn | None:
        reads = self.replica.reads
        if reads.awaiting_apply:
            self.leave()
            return None
        self.context.dirty_groups.clear()
        reads.start_round(self.context.now_ns)
        if reads.awaiting_round:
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
