"""The steps that a leader and a follower share on the fast path."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence

from comity.node.assemble import Components
from comity.node.groups.log.lazy_apply import INTERNAL_COMMAND_PREFIX
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.messages import KIND_CORE
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols.raft import RaftCore
from comity.protocols.raft.messages import CODEC, Message
from comity.replica import Committed, NodeId
from comity.replica.logged import COMMAND

Frames = list[tuple[int, list[Envelope]]]

DECLINED = Turn()
"""The result for a message that has changed nothing and must take the general path. Compare by identity."""

encode = CODEC.encode


class StableReplica:
    """A Raft replica in one role and term. It is discarded when the node leaves the fast path.

    The methods that handle events return the resulting I/O, or None if there is none. Whatever they cannot
    finish they `leave` to the next turn.
    """

    __slots__ = ("context", "core", "node", "number", "replica", "update_deadline", "write_sequence")

    def __init__(
        self, node: Components, replica: LogReplica, core: RaftCore, update_deadline: Callable[[], None]
    ) -> None:
        self.node = node
        self.context = node.context
        self.replica = replica
        self.number = replica.number
        self.core = core
        self.update_deadline = update_deadline
        self.write_sequence = 0
        """The sequence number of the last WAL write that this object has started."""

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
        if context.frames or context.background_due or not context.timers.cached_deadline_ns:
            return True
        return (
            node.clients.has_other_work or node.coordinator.has_pending_work or node.scripts.has_pending_work
        )

    def commit(self, entries: Sequence[Committed]) -> bool:
        """Queue committed entries. Return False, after leaving, if a turn must apply them: they are large, or
        they may change what `FastPath` has checked.
        """
        replica = self.replica
        replica.committed_entries += entries
        is_plain = True
        for entry in entries:
            replica.committed_bytes += len(entry.payload)
            if entry.kind != COMMAND or INTERNAL_COMMAND_PREFIX in entry.payload:
                is_plain = False
        if is_plain and replica.committed_bytes < replica.bounds.apply_later_bytes:
            return True
        self.leave()
        return False

    def apply(self) -> None:
        """Apply the queued entries, which answers the clients that wait for them."""
        node, replica = self.node, self.replica
        replica.apply_entries(replica.bounds.apply_later_bytes)
        if replica.committed_entries or node.jobs.needs_tick or node.blocked_clients.waiters:
            self.leave()
        elif replica.eviction.budget is not None:
            self.context.admission_epoch += 1

    def take_messages(self) -> Frames:
        """Remove the messages from the core's effects, and return a frame for each."""
        effects, frames = self.core.effects, []
        for send in effects.send:
            frames.append((send.peer, [(self.number, KIND_CORE, encode(send.message))]))  # noqa: PERF401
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
        replies, clients.plain_replies, clients.read_bytes = clients.plain_replies, [], 0
        return Turn(frames, None, replies)
