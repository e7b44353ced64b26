"""The steps that a leader and a follower share on the fast path."""

import abc
from collections.abc import Callable, Sequence

from comity.formats.wal import LogRecord
from comity.node.assemble import Components
from comity.node.fast_path.output import Frames, StepOutput
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope
from comity.protocols.raft import RaftCore
from comity.protocols.raft.messages import CODEC, Message
from comity.replica import NodeId
from comity.replica.logged import COMMAND
from comity.store.payloads.batches import has_control_command
from comity.units import MILLISECOND_NS

SLOW_WRITE_NS = MILLISECOND_NS
"""A faster write is no event for the latency monitor, and the step need not advance its clock for it."""
STALLED_WRITE_NS = 5 * MILLISECOND_NS
"""After a write that takes this long, a turn reads the clocks again and recomputes the deadlines."""

encode = CODEC.encode


class StableReplica:
    """A Raft replica in one role and term. It is discarded when the node leaves the fast path.

    The methods that handle events start their I/O themselves. Whatever they cannot finish they `leave` to the
    next turn.
    """

    def __init__(
        self, node: Components, replica: LogReplica, output: StepOutput, update_deadline: Callable[[], None]
    ) -> None:
        assert isinstance(replica.core, RaftCore)
        self.node = node
        self.context = node.context
        self.wal = node.wal
        self.disk = node.disk
        self.record_fsync = node.disk.fsyncs_ns.append
        self.clients = node.clients
        self.scheduler = node.scheduler
        self.coordinator = node.coordinator
        self.speculator = node.speculator
        self.writes = replica.writes
        self.replica = replica
        self.number = replica.number
        self.core = replica.core
        self.log = replica.core.log
        self.broadcast, self.send, self.reply, self.write_now, self.start_write = output
        self.update_deadline = update_deadline
        self.write_sequence = 0
        """The sequence number of the last WAL write that this object has started, and not waited for."""
        self.apply_bytes = replica.bounds.apply_later_bytes
        self.wal_limit_bytes = node.jobs.uneventful_wal_bytes()
        """The value of `WriteAheadLog.bytes_written` from which writes take the general path."""

    @abc.abstractmethod
    def try_to_prepare(self) -> bool:
        """Take the core's rules, and return whether the rest of the replica allows the fast path."""

    @abc.abstractmethod
    def send_pending(self) -> None:
        """Send the commands that clients have just submitted."""

    @abc.abstractmethod
    def receive(self, peer: NodeId, message: Message) -> bool:
        """Handle a Raft message. Return False if it must take the general path."""

    @abc.abstractmethod
    def on_wal_written(self, released: list[tuple[int, Envelope]]) -> None:
        """Handle the completion of the last WAL write, for which the messages in `released` have waited."""

    def on_forward(self, peer: NodeId, body: bytes | memoryview) -> bool:
        """Handle a batch that a peer has forwarded. Return what `receive` does."""
        return False

    def on_timer(self) -> None:
        """Do the work of a due timer that needs no turn."""

    def write(self, records: Sequence[LogRecord], may_wait: bool = True) -> bool:
        """Write new entries to the WAL. Return True if they are durable now. Otherwise the driver reports the
        write later.
        """
        wal, context = self.wal, self.context
        frame = wal.write_alone(self.number, records)
        if not may_wait or (took_ns := self.write_now(wal.last_sequence, frame)) is None:
            self.log.await_last()
            self.write_sequence, self.disk.writing_since_ns = wal.last_sequence, context.now_ns
            self.start_write(wal.await_alone(self.number, frame))
            return False
        self.log.all_persisted()
        if took_ns < SLOW_WRITE_NS:
            self.record_fsync((context.now_ns, took_ns))
        else:
            self.disk.writing_since_ns = context.now_ns
            context.now_ns += took_ns
            self.disk.on_wal_written()
            if took_ns >= STALLED_WRITE_NS:
                self.leave()
        return True

    def leave(self) -> None:
        """Leave the fast path, and have the next turn run this group."""
        self.context.on_fast_path = False
        self.context.dirty_groups[self.number] = None

    def schedule(self) -> None:
        """Recompute the deadlines of the group and the node."""
        self.scheduler.schedule(self.replica)
        self.update_deadline()

    def has_other_work(self) -> object:
        """Return a true value if a client's command or an applied entry has caused work outside the groups,
        other than replies to plain connections.
        """
        context = self.context
        return (
            context.frames
            or context.background_due
            or not context.timers.cached_deadline_ns
            or self.clients.has_other_work
            or self.coordinator.has_pending_work
            or self.speculator.dirty_groups
        )

    def commit_to(self, index: int) -> bool:
        """Commit the entries up to `index` and queue them. Leave them to a turn, and return False, if
        applying them may take long or change what `FastPath` has checked.
        """
        replica, log, is_plain = self.replica, self.log, True
        while log.commit < index:
            entry = log.commit_next()
            replica.committed_entries.append(entry)
            replica.committed_bytes += len(entry.payload)
            if entry.kind != COMMAND or has_control_command(entry.payload):
                is_plain = False
        if is_plain and replica.committed_bytes < self.apply_bytes:
            return True
        self.leave()
        return False

    def apply_queued(self) -> None:
        """Apply the queued entries."""
        jobs, replica = self.node.jobs, self.replica
        replica.apply_entries(self.apply_bytes)
        if replica.eviction.budget:
            self.context.admission_epoch += 1  # The keyspace may have reached `maxmemory`.
        if (
            replica.committed_entries
            or jobs.needs_tick
            or jobs.at_unflushed_limit
            or (
                self.node.key_subscriptions.shards
                and (replica.machine.context.ready_keys or self.node.blocked_clients.arrivals.queues)
            )
        ):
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
        # A read that renews the ACL lease sets `reconcile_due`.
        if replica.reads.awaiting_apply or self.context.reconcile_due:
            self.leave()

    def send_replies(self) -> None:
        """Send the replies to clients, unless a turn is needed anyway."""
        if self.context.dirty_groups or self.has_other_work():
            self.leave()
            return
        clients = self.clients
        self.reply(clients.plain_replies)
        clients.plain_replies = []
        clients.read_bytes = 0
