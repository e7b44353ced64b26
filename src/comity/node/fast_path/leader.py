"""The fast path of a leader: from a batch to frames and a WAL write, and from an ack to replies."""

import msgspec

from comity.node.fast_path.output import Frames
from comity.node.fast_path.replica import StableReplica, encode
from comity.node.groups.log.reads import ROUND_TIMEOUT_NS
from comity.node.runtime.flow.lanes import MAX_CONTROL_BYTES
from comity.node.runtime.flow.link import BULK_BYTES
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope
from comity.protocols.raft.fast_path import StableLeader
from comity.protocols.raft.messages import AppendReply, HeartbeatReply, Message, ReadIndex
from comity.replica import NEVER, NodeId
from comity.replica.logged.heartbeats import HeartbeatRounds
from comity.store.payloads.batches import encode_proposal


class Leader(StableReplica):
    """A stable leader. Its heartbeat timer fires before a request can time out, so those set no timer."""

    rules: StableLeader
    rounds: HeartbeatRounds
    followers: list[NodeId]
    is_only_voter: bool
    announces_at_once: bool
    """False only if no follower has to learn of a commit at once."""

    def try_to_prepare(self) -> bool:
        replica, core, now_ns = self.replica, self.core, self.context.now_ns
        peers, writes = core.followers.peers, replica.writes
        self.rules, self.followers = StableLeader(core), [peer.node for peer in peers]
        self.rounds, self.is_only_voter = core.rounds, len(core.members.voters) == 1
        self.announces_at_once = (
            core.options.eager_commit
            or not peers
            or any(peer.eager_commit_until_ns > now_ns for peer in peers)
        )
        return (
            not (replica.committed_entries or replica.traced_entries or replica.machine.indexes_lag)
            and not (writes.proposer.forwarded or writes.proposer.large_entry_pending)
            and not replica.clock_stop.is_stopped
            and core.options.heartbeat_ns <= min(replica.bounds.request_deadline_ns, ROUND_TIMEOUT_NS)
            and self.context.events.is_announced_to(core.followers.progress)
        )

    def send_pending(self) -> None:
        """Propose the open batch, or start a ReadIndex round. Doing both takes a turn."""
        replica, writes = self.replica, self.writes
        if replica.eviction.budget is not None and replica.eviction.tick():
            self.leave()
            return
        if writes.linger.until_ns != NEVER:
            writes.linger.tick(self.context.now_ns, writes.queue.waiting_commands)
            if writes.linger.until_ns != NEVER and self._only_lingers():
                self.context.dirty_groups.clear()  # The end of the wait was scheduled when it began.
                return
        if replica.reads.awaiting_round and not replica.reads.held:
            if not (writes.queue.waiting_commands and not writes.held) and not writes.has_unsent_batches:
                self._start_read_round()
                return
        elif (
            self.wal.bytes_written < self.wal_limit_bytes
            and self.wal.inflight is None
            and self.rules.can_append()
            and (batch := writes.take_sole_batch())
        ):
            self._append(batch)
            return
        self.leave()

    def _only_lingers(self) -> bool:
        """Return whether there is nothing to send, because the open batch waits for more commands."""
        writes = self.writes
        return writes.held and not (
            writes.inflight_batches or self.replica.reads.awaiting_round or self.replica.eviction.budget
        )

    def on_forward(self, peer: NodeId, body: bytes | memoryview) -> bool:
        writes = self.writes
        try:
            writes.proposer.on_forward(peer, body)
        except msgspec.DecodeError:
            return False
        self.announces_at_once = True
        if (
            self.wal.bytes_written < self.wal_limit_bytes
            and self.wal.inflight is None
            and self.rules.can_append()
            and self.replica.eviction.budget is None
            and not (writes.queue.waiting_commands or writes.inflight_batches)
            and (batch := writes.proposer.take_sole_batch())
        ):
            self._append(batch)
        else:
            self.leave()
        return True

    def _append(self, batch: bytes) -> None:
        """Append a batch to the log, send it to the followers, and write it while they do."""
        context = self.context
        context.dirty_groups.clear()
        payload = encode_proposal(context.wall_ms, [batch], context.format, *context.request_limits.logged)
        record, message = self.rules.append(context.now_ns, payload)
        self.writes.proposer.last_proposal_index = index = self.log.last
        envelope = (self.number, KIND_CORE, encode(message))
        if (size := len(envelope[2])) > MAX_CONTROL_BYTES and (
            paced := context.flow.reserve(self.followers, size)
        ):
            frames: Frames = [(peer, [envelope]) for peer in self.followers if peer not in paced]
            self.send(frames + context.flow.frames({peer: [envelope] for peer in paced}))
            is_buffered = size > BULK_BYTES
        else:
            is_buffered = self.broadcast(self.followers, envelope)
        if self.write(((self.number, index, record),), not is_buffered) and self.is_only_voter:
            self.on_wal_written([])

    def on_wal_written(self, released: list[tuple[int, Envelope]]) -> None:
        if index := self.core.as_leader.committable_index():
            self._commit(index)

    def receive(self, peer: NodeId, message: Message) -> bool:
        if type(message) is AppendReply:
            if index := self.rules.on_append_reply(self.context.now_ns, peer, message):
                self._commit(index)
            return index is not None
        core = self.core
        if type(message) is HeartbeatReply:
            if not self.rules.on_heartbeat_reply(self.context.now_ns, peer, message):
                return False
        elif type(message) is ReadIndex and message.term == core.term and peer in self.followers:
            core.on_read_index(self.context.now_ns, peer, message)
        else:
            return False
        self._continue_reads()
        return True

    def _commit(self, index: int) -> None:
        """Commit, announce and apply the entry at `index`, and send the replies."""
        replica, rounds = self.replica, self.rounds
        may_apply = self.commit_to(index)
        if self.announces_at_once:
            rounds.announce_commit(self.context.now_ns, self.core.options.eager_commit)
            self.send(self.take_messages())
        elif rounds.commit_deadline_ns == NEVER:
            rounds.commit_deadline_ns = self.context.now_ns + rounds.commit_notice_delay_ns
        if may_apply:
            self.apply_queued()
        if replica.reads.awaiting_round or replica.expiry_deadline_ns() < replica.scheduled_ns:
            self.scheduler.schedule(replica)
        self._schedule_waits()
        self.send_replies()

    def _schedule_waits(self) -> None:
        """Set the deadline of the waits that the next batch usually ends."""
        deadline_ns = min(
            self.rounds.commit_deadline_ns, self.writes.linger.until_ns, self.replica.reads.linger.until_ns
        )
        self.scheduler.set_tentative(self.replica, deadline_ns)
        self.update_deadline()

    def on_timer(self) -> None:
        """Send the commit notice if it is due, and no batch or heartbeat is about to carry it."""
        now_ns, rounds, until_ns = self.context.now_ns, self.rounds, self.writes.linger.until_ns
        if rounds.commit_deadline_ns <= now_ns < min(until_ns, rounds.deadline_ns):
            rounds.announce_commit(now_ns, self.core.options.eager_commit)
            self.send(self.take_messages())
            self._schedule_waits()

    def _start_read_round(self) -> None:
        reads = self.replica.reads
        if reads.awaiting_apply or reads.confirmer:
            self.leave()
            return
        self.context.dirty_groups.clear()
        reads.start_round(self.context.now_ns)
        if reads.awaiting_round:
            if reads.linger.is_lingering(len(reads.awaiting_round)):
                self._schedule_waits()
            else:
                self.schedule()
        self._continue_reads()

    def _continue_reads(self) -> None:
        """Start the heartbeat round that reads wait for, and answer the reads that a round has confirmed."""
        core, replica = self.core, self.replica
        if core.followers.has_pending_sends:
            self.rules.send_read_round(self.context.now_ns)
            if core.as_leader.read_quorum.deadline_ns < replica.scheduled_ns:
                self.schedule()
        if core.effects.send:
            self.send(self.take_messages())
        if core.effects.reply:
            self.complete_reads()
            reads = replica.reads
            if reads.awaiting_round and not reads.linger.is_lingering(len(reads.awaiting_round)):
                self.schedule()
            elif reads.linger.until_ns != NEVER:
                self._schedule_waits()
            if core.effects.send:
                self.send(self.take_messages())
            self.send_replies()
