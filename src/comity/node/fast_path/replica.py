"""The steps that a leader and a follower share on the fast path."""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterable

from comity.node.assemble import Components
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import RaftCore
from comity.protocols.raft.messages import CODEC, Message
from comity.replica import Committed, NodeId
from comity.replica.logged import COMMAND
from comity.store.batches import INTERNAL_COMMAND_PREFIX

Frames = list[tuple[int, list[Envelope]]]

DECLINED = Turn()
"""The result for a message that has changed nothing and must take the general path. Compare by identity."""

encode = CODEC.encode


class StableReplica:
    """A Raft replica in one role and term. It is discarded when the node leaves the fast path.

    The methods that handle events return the resulting I/O, or None if there is none. Whatever they cannot
    finish they `leave` to the next turn.
    """

    def __init__(
        self, node: Components, replica: LogReplica, core: RaftCore, update_deadline: Callable[[], None]
    ) -> None:
        self.node = node
        self.context = node.context
        self.wal = node.wal
        self.replica = replica
        self.number = replica.number
        self.core = core
        self.log = core.log
        self.update_deadline = update_deadline
        self.write_sequence = 0
        """The sequence number of the last WAL write that this object has started."""
        self.wal_limit_bytes = node.jobs.uneventful_wal_bytes()
        """The value of `WriteAheadLog.bytes_written` from which writes take the general path."""
        is_observed = (
            node.context.backup_buffers.readers
            or node.blocked_clients.waiters
            or replica.machine.blocked_keys  # A command that is in flight may be about to block.
            or replica.reads.awaiting_apply
            or replica.eviction.budget
        )
        self.ordinary_bytes = 0 if is_observed else replica.bounds.apply_later_bytes
        """The size below which entries go to `apply_ordinary`. It is 0 if applying them concerns more than
        the clients that sent their commands.
        """

    @abc.abstractmethod
    def is_stable(self) -> bool:
        """Return whether the parts of the replica outside its core allow the fast path."""

    @abc.abstractmethod
    def send_pending(self) -> Turn | None:
        """Send the commands that clients have just submitted."""

    @abc.abstractmethod
    def receive(self, peer: NodeId, message: Message) -> Turn | None:
        """Handle a Raft message, or return `DECLINED`."""

    @abc.abstractmethod
    def on_wal_written(self) -> Turn | None:
        """Handle the completion of the write `write_sequence`."""

    def on_forward(self, peer: NodeId, body: bytes | memoryview) -> Turn | None:
        """Handle a batch that a peer has forwarded, or return `DECLINED`."""
        return DECLINED

    def leave(self) -> None:
        """Leave the fast path, and have the next turn run this group."""
        self.context.on_fast_path = False
        self.context.dirty_groups[self.number] = None

    def schedule(self) -> None:
        """Recompute the deadlines of the group and the node."""
        self.node.scheduler.schedule(self.replica)
        self.update_deadline()

    def has_other_work(self) -> bool:
        """Return whether a client's command or an applied entry has caused work outside the groups, other
        than replies to plain connections.
        """
        context, node = self.context, self.node
        return bool(
            context.frames
            or context.background_due
            or not context.timers.cached_deadline_ns
            or node.clients.has_other_work
            or node.coordinator.has_pending_work
            or node.scripts.has_pending_work
        )

    def apply_ordinary(self, entries: Iterable[Committed]) -> bool:
        """Apply entries with `StateMachine.apply_ordinary`. Return False if it has applied none."""
        replica, jobs = self.replica, self.node.jobs
        size = replica.machine.apply_ordinary(entries, replica.writes.on_batch_applied)
        if not size:
            return False
        jobs.on_applied(size)
        if jobs.needs_tick or jobs.at_unflushed_limit or replica.machine.command_exception_count:
            replica.log_command_failure()
            self.leave()
        return True

    def apply_queued(self) -> None:
        """Apply the queued entries. Leave them to a turn if they are large, or if the newest may change what
        `FastPath` has checked.
        """
        node, replica = self.node, self.replica
        newest, limit = replica.committed_entries[-1], replica.bounds.apply_later_bytes
        is_internal = newest.kind != COMMAND or INTERNAL_COMMAND_PREFIX in newest.payload
        if is_internal or replica.committed_bytes >= limit:
            self.leave()
            return
        replica.apply_entries(limit)
        self.context.admission_epoch += 1  # The keyspace may have reached `maxmemory`.
        if replica.committed_entries or node.jobs.needs_tick or node.blocked_clients.waiters:
            self.leave()

    def take_messages(self) -> Frames:
        """Remove the messages from the core's effects, and return a frame for each."""
        effects = self.core.effects
        frames: Frames = []
        for send in effects.send:
            frames.append((send.peer, [(self.number, KIND_CORE, encode(send.message))]))
        effects.send = []
        return frames

    def complete_reads(self) -> None:
        """Remove the outcomes of ReadIndex rounds from the core's effects, and execute their reads."""
        effects, replica = self.core.effects, self.replica
        replies, effects.reply = effects.reply, []
        for reply in replies:
            callback = replica.core_callbacks.pop(reply.request, None)
            if callback is not None:
                callback(reply.outcome)
        if replica.reads.awaiting_apply:
            self.leave()

    def with_replies(self, frames: Frames) -> Turn:
        """Return the frames, and the replies to clients unless a turn is needed anyway."""
        if self.context.dirty_groups or self.has_other_work():
            self.leave()
            return Turn(frames)
        clients = self.node.clients
        replies, clients.plain_replies = clients.plain_replies, []
        clients.read_bytes = 0
        return Turn(frames, None, replies)
