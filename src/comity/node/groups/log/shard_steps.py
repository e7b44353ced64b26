"""Replicates the entries of a Raft shard without running its group for each message.

A shard's entries are small, and a turn has those of many shards, so running each group costs more than its
commands do. A step applies a rule of `protocols.raft.fast_path` as soon as its event arrives, and adds the
output to the frames and the WAL write that the next turn starts for all shards together.

Unlike the node's fast path, a step performs no I/O and depends on no other group. It checks its conditions
each time. If they do not hold, it changes nothing, and the event takes the general path.
"""

from comity.node.groups.local import LogReplicaBase, Steps
from comity.node.runtime.context import ONLY_APPLY
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.storage.wal import WriteAheadLog
from comity.protocols.raft import RaftCore
from comity.protocols.raft.elections import FOLLOWER
from comity.protocols.raft.fast_path import StableFollower, StableLeader, is_stable
from comity.protocols.raft.messages import CODEC, Append, AppendReply, Heartbeat
from comity.replica import NodeId, Record

_encode = CODEC.encode


class ShardSteps(Steps):
    """The steps of one replica."""

    def __init__(self, replica: LogReplicaBase, core: RaftCore, wal: WriteAheadLog) -> None:
        self._replica, self._context, self._number = replica, replica.context, replica.number
        self._core, self._log, self._wal = core, core.log, wal
        self._follower, self._leader = StableFollower(core), StableLeader(core)

    def append(self, payload: bytes) -> int:
        core, context = self._core, self._context
        if core.elections.role is FOLLOWER or not is_stable(core):
            return 0
        if self._leader.peers is not core.followers.peers:
            self._leader = StableLeader(core)
        if not self._leader.can_append():
            return 0
        record, message = self._leader.append(context.now_ns, payload)
        self._write(record)
        envelope = (self._number, KIND_CORE, _encode(message))
        for peer in self._leader.progress:
            context.frames.setdefault(peer, []).append(envelope)
        return self._log.last

    def _write(self, record: bytes) -> None:
        self._log.await_last()
        self._wal.add(self._number, (Record(self._log.last, record),))

    def receive(self, peer: NodeId, message: object) -> bool:
        core, now_ns = self._core, self._context.now_ns
        # Records that the core has queued, such as that of a new term, must reach the WAL first.
        if core.effects.write or core.quiescence.quiesced:
            return False
        if type(message) is AppendReply:
            if not self._leader.only_awaits_ack(peer):
                return False
            if index := self._leader.on_append_reply(now_ns, peer, message):
                self._commit(index)
            return index is not None
        if type(message) is Append:
            if core.disk.delays_acks or self._replica.traced_entries:
                return False
            if (record := self._follower.on_append(peer, message)) is None:
                return False
            core.elections.on_leader_contact(now_ns)
            self._write(record)
            reply = (self._number, KIND_CORE, _encode(AppendReply(message.term, self._log.matched)))
            if not self._wal.hold_until_durable(peer, reply):
                self._context.send(peer, *reply)
        elif not (
            type(message) is Heartbeat
            and not message.round
            and self._follower.on_heartbeat(now_ns, peer, message)
        ):
            return False
        if message.commit > self._log.commit:
            core.as_follower.follow_commit(message.commit)
            self._queue_committed()
        return True

    def on_persisted(self, records: int) -> bool:
        if self._core.elections.role is FOLLOWER:
            self._log.persisted(records)
        elif self._leader.only_awaits_ack(self._core.node):
            self._log.persisted(records)
            if index := self._core.as_leader.committable_index():
                self._commit(index)
        else:
            return False
        return True

    def _commit(self, index: int) -> None:
        """Commit the leader's log up to `index`, and announce that."""
        core, context = self._core, self._context
        self._log.commit_to(index)
        # A notice shares its frames with those of the other shards. Delayed, each would need its own timer.
        core.rounds.announce_commit(context.now_ns, eager=True)
        for send in core.effects.send:
            context.frames.setdefault(send.peer, []).append((self._number, KIND_CORE, _encode(send.message)))
        core.effects.send.clear()
        self._queue_committed()

    def _queue_committed(self) -> None:
        if entries := self._core.effects.apply:
            self._replica.commit(entries)
            entries.clear()
            self._context.dirty_groups.setdefault(self._replica.key, ONLY_APPLY)
