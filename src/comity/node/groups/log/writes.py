"""The write path of a log replica: collects commands into batches, proposes or forwards them, and replies.

`replica.py` explains how batches are identified, and why it is safe to send one repeatedly.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import NamedTuple

import msgspec

from comity.node.clients.command_info import LOG
from comity.node.clients.connection import ClientRequest
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import STALE
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.linger import BatchLinger
from comity.node.groups.log.tracing import EntryTracer
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import INDETERMINATE, NO_QUORUM, REPLY_NOT_STORED
from comity.node.runtime.spans import ActiveSpan, parse_traceparent
from comity.replica import NEVER, REASON_NOT_LEADER, Accepted, Outcome, Refused
from comity.store.batches import FROZEN, LOCKED, encode_batch, encode_proposal, is_from
from comity.store.commands.two_phase import DECIDE


class BatchBuilder(msgspec.Struct, eq=False):
    """The commands collected for one batch, and the client requests that wait for their replies."""

    protocol: int
    version: int = 0
    """The catalogue version under which the commands were routed. It is set when the batch gets its sequence
    number.
    """
    commands: list[list[bytes]] = []
    runs: list[ClientRequest] = []
    size: int = 0

    def remove_late(self, limit_ns: int) -> list[ClientRequest]:
        """Remove and return the client requests that arrived at or before `limit_ns`."""
        late: list[ClientRequest] = []
        runs: list[ClientRequest] = []
        commands: list[list[bytes]] = []
        position = 0
        for run in self.runs:
            if run.arrived_ns <= limit_ns:
                late.append(run)
            else:
                runs.append(run)
                commands.extend(self.commands[position : position + run.count])
            position += run.count
        if late:
            self.size = self.size * len(commands) // len(self.commands)
            self.runs, self.commands = runs, commands
        return late


class InflightBatch(msgspec.Struct, eq=False):
    """A batch that has a sequence number and has not been applied yet."""

    sequence: int
    builder: BatchBuilder
    payload: bytes
    sent: bool = False
    """Whether the batch has been proposed or forwarded to the current leader."""
    maybe_logged: bool = False
    """Whether the batch may be in some replica's log, so that a timeout leaves its outcome unknown."""
    refused: bool = False
    """Whether the local core rejected the last proposal that contained the batch."""
    awaited: bool = True
    """Whether a client waits for the batch. It is false if the batch holds only commit or abort decisions of
    two-phase commit.
    """
    closed_ns: int = 0
    """The time at which the batch got its sequence number."""
    trace: ActiveSpan | None = None


class Forwarded(NamedTuple):
    """A batch that another node has forwarded to this leader."""

    peer: int
    batch: bytes
    trace: str


class WritePipeline:
    """Tracks this node's writes to one log, from their arrival until they are applied locally."""

    def __init__(
        self, log: LogReplicaBase, clients: ClientManager, entries: EntryTracer, combines_batches: bool
    ) -> None:
        self.log = log
        self.entries = entries
        self.context = log.context
        self.bounds = log.context.bounds
        self.entry_bytes = self.bounds.frame_bytes if combines_batches else 1
        """The size limit for combining several batches into one log entry."""
        self.clients = clients
        self.builders = {2: BatchBuilder(2), 3: BatchBuilder(3)}
        """The open batch for each RESP version. All replies to one batch use the same version."""
        self.closed: deque[BatchBuilder] = deque()
        """The closed batches that have no sequence number yet, oldest first."""
        self.waiting = 0
        """The number of commands in the open and the closed batches."""
        self.pending: dict[int, InflightBatch] = {}
        """The batches in flight, by sequence number, in ascending order."""
        self.forwarded: list[Forwarded] = []
        self.forwarded_size = 0
        self.sequence = 0
        self.answered = 0
        """The highest sequence number that has been applied."""
        self.refusals = 0
        """How many of this node's batches the state machine has rejected because their keys were locked. Each
        new batch carries this count as `Batch.refusals`.
        """
        self.resend_ns = NEVER
        self.resend_wait_ns = self.bounds.resend_ns
        self.draining = False
        """Whether batches from before a possible change of key ownership are still in flight. New commands
        must not be pipelined behind them.
        """
        self.linger = BatchLinger()
        self.tick_index = 0
        """The log index of this leader's last accepted proposal. Until it is applied, the leader proposes no
        empty entry just to advance the log's time and expire keys.
        """

    # -- incoming commands

    def submit(self, request: ClientRequest) -> None:
        """Add a client request's commands to the open batch."""
        connection = request.connection
        connection.begin(LOG, self.log.number, request.count)
        self.waiting += request.count
        bounds = self.bounds
        builder = self.builders[connection.protocol]
        if builder.size + request.size > bounds.batch_bytes:
            builder = self._split(request, builder)
        else:
            builder.commands += request.commands
            builder.runs.append(request)
            builder.size += request.size
        if len(builder.commands) >= bounds.batch_commands or builder.size >= bounds.batch_bytes:
            self.close_batch(builder)
        if self.waiting >= bounds.commands_waiting:
            self.log.admission_epoch = STALE  # Make admission notice that the queue is full.

    def _split(self, request: ClientRequest, builder: BatchBuilder) -> BatchBuilder:
        """Split a large client request over as many batches as it needs, and return the last, open one."""
        connection = request.connection
        part: ClientRequest | None = None
        for command in request.commands:
            size = sum(map(len, command))
            if builder.commands and builder.size + size > self.bounds.batch_bytes:
                self.close_batch(builder)
                builder, part = self.builders[connection.protocol], None
            if part is None:
                part = msgspec.structs.replace(request, commands=[], count=0)
                builder.runs.append(part)
            part.count += 1
            part.commands.append(command)
            builder.commands.append(command)
            builder.size += size
        return builder

    def close_batch(self, builder: BatchBuilder) -> None:
        """Close a batch that has commands, and open a new one for its RESP version."""
        if builder.commands:
            self.closed.append(builder)
            self.builders[builder.protocol] = BatchBuilder(builder.protocol)
            self.log.admission_epoch = STALE

    @property
    def waiting_bytes(self) -> int:
        """The size of the commands whose batches have no sequence number yet."""
        gathered = self.builders[2].size + self.builders[3].size
        return gathered + sum([builder.size for builder in self.closed]) if self.closed else gathered

    def expiry_due(self) -> bool:
        """Return whether this node is the leader, and a key has expired by the wall clock but not yet by the
        time recorded in the log.
        """
        if self.log.leader != self.context.node:
            return False
        due = self.log.machine.next_expiry_ms()
        return due is not None and due <= self.context.wall_ms

    # -- the event loop

    def push(self, now_ns: int, leader: int) -> None:
        """Close the batches that are ready. Propose them if this node leads, else forward them to
        the leader.
        """
        self.linger.tick(now_ns, self.waiting)
        if self.pending or self.closed or self.waiting:
            self._close_batches(leader)
        if leader == self.context.node and self.context.groups_at_barrier is not None:
            self.context.groups_at_barrier[self.log.key] = None
        elif leader == self.context.node:
            self._propose(now_ns)
        elif leader and self.pending:
            self._forward(leader, now_ns)

    def leader_changed(self) -> None:
        """Reset the retry state and mark all batches in flight for resending, because the leader has changed
        or was lost.
        """
        self.tick_index = 0  # That entry may have been lost with the leader.
        self.resend_wait_ns = self.bounds.resend_ns
        self.resend_ns = NEVER
        self.resend_all()

    def resend_all(self) -> None:
        """Mark all batches in flight as unsent, because earlier messages may have been lost."""
        for pending in self.pending.values():
            pending.sent = False

    @property
    def held(self) -> bool:
        """Whether the open batch should wait for more commands.

        It waits only while it is small, and either another batch is in flight or `BatchLinger` expects more
        commands.
        """
        if self.closed or self.waiting >= self.bounds.batch_ahead_commands:
            return False
        for pending in self.pending.values():
            if pending.awaited:
                return True
        return self.linger.is_lingering(self.waiting)

    def _close_batches(self, leader: int) -> None:
        limit = self.bounds.batches_in_flight
        while len(self.pending) < limit:
            if not self.closed:
                if self.held:
                    return
                for builder in self.builders.values():
                    self.close_batch(builder)
                if not self.closed:
                    return
            if not leader:
                return
            builder = self.closed.popleft()
            builder.version = self.context.version
            self.waiting -= len(builder.commands)
            self.sequence += 1
            after = next(reversed(self.pending)) if self.pending else self.answered
            payload = self._encode(self.sequence, after, builder)
            awaited = any(args[0] != DECIDE for args in builder.commands)
            pending = InflightBatch(
                self.sequence, builder, payload, awaited=awaited, closed_ns=self.context.now_ns
            )
            self.pending[self.sequence] = pending
            if self.context.tracer.open:
                self._trace(pending)
            metrics = self.context.metrics
            metrics.batches += 1
            metrics.batched_commands += len(builder.commands)

    def _trace(self, pending: InflightBatch) -> None:
        """Start a span for a batch that contains traced commands."""
        runs = [run for run in pending.builder.runs if run.connection.trace and run.trace]
        if not runs:
            return
        marks = [run.trace.context for run in runs if run.trace is not None]
        spans, count = self.context.tracer, len(pending.builder.commands)
        for run, mark in zip(runs, marks, strict=True):
            if run.arrived_ns < pending.closed_ns:
                spans.record("batch wait", mark, run.arrived_ns, keyspace=self.log.name)
        pending.trace = spans.begin_shared(
            "batch", marks, pending.closed_ns, keyspace=self.log.name, commands=count
        )

    def _encode(self, sequence: int, after: int, builder: BatchBuilder) -> bytes:
        return encode_batch(
            self.context.node,
            self.context.incarnation,
            sequence,
            after,
            builder.protocol,
            builder.commands,
            builder.version,
            self.refusals,
        )

    def _propose(self, now_ns: int) -> None:
        if self.context.clock_unchecked:
            return
        batches: list[bytes] = []
        origins: list[Forwarded] = []
        own: list[InflightBatch] = []
        room = self.entry_bytes
        log = self.log
        forwarded, self.forwarded = self.forwarded, []
        self.forwarded_size = 0
        for each in forwarded:
            if batches and len(each.batch) > room:
                self._propose_batches(batches, own, origins, now_ns)
                batches, origins, room = [], [], self.entry_bytes
            batches.append(each.batch)
            origins.append(each)
            room -= len(each.batch)
        for pending in self.pending.values():
            if pending.sent:
                continue
            if batches and len(pending.payload) > room:
                self._propose_batches(batches, own, origins, now_ns)
                batches, origins, own, room = [], [], [], self.entry_bytes
            pending.sent = True
            own.append(pending)
            batches.append(pending.payload)
            room -= len(pending.payload)
            if pending.refused:
                break  # Later batches must follow this one in the log, so wait until it is accepted.
        if not batches and not (
            self.expiry_due() and not log.committed and self.tick_index <= log.machine.applied
        ):
            return
        self._propose_batches(batches, own, origins, now_ns)

    def _propose_batches(
        self, batches: list[bytes], own: list[InflightBatch], origins: list[Forwarded], now_ns: int
    ) -> None:
        """Propose the batches as one log entry."""
        stamp = self.context.wall_ms  # The state machine ignores a stamp that is behind the log's time.
        request = self.context.next_request_id()
        self.log.core_callbacks[request] = partial(self._on_proposal_outcome, own, origins)
        self.log.core.propose(now_ns, request, encode_proposal(stamp, batches, self.context.format))

    def _forward(self, leader: int, now_ns: int) -> None:
        if now_ns >= self.resend_ns:
            self.context.metrics.resent_batches += len(self.pending)
            self.resend_wait_ns = min(self.resend_wait_ns * 2, self.bounds.request_deadline_ns)
            for pending in self.pending.values():
                pending.sent = False
        # In order, and nothing sent before: where one is lost those behind it are passed over, and time
        # has all of them sent again.
        unsent = [pending for pending in self.pending.values() if not pending.sent]
        if not unsent:
            return
        for pending in unsent:
            pending.sent = pending.maybe_logged = True
            trace = pending.trace.context.traceparent() if pending.trace is not None else ""
            forward = messages.encode(messages.Forward([pending.payload], trace))
            self.context.send(leader, self.log.number, messages.KIND_FORWARD, forward)
        self.context.metrics.forwarded_batches += len(unsent)
        if len(unsent) == len(self.pending):
            self.resend_ns = now_ns + self.resend_wait_ns

    # -- peer messages

    def on_forward(self, peer: int, body: bytes | memoryview) -> None:
        """Queue another node's batches for the next proposal, or decline them if this node is not the leader.
        They are dropped if they name another origin or the queue is full.
        """
        forward = messages.decode(messages.Forward, body)
        if self.log.core.leader != self.context.node:
            decline = messages.encode(messages.NotLeader(self.log.core.leader))
            self.context.send(peer, self.log.number, messages.KIND_NOT_LEADER, decline)
            return
        if not all(is_from(batch, peer) for batch in forward.batches):
            # A forged batch with a high sequence number would block all later batches of the real origin.
            self.context.metrics.peer_messages_refused += 1
            return
        size = sum(map(len, forward.batches))
        if self.forwarded and self.forwarded_size + size > self.bounds.forwarded_bytes:
            return  # The origin will retry.
        self.forwarded_size += size
        self.forwarded.extend(Forwarded(peer, batch, forward.trace) for batch in forward.batches)
        self.log.core.awaited(self.context.now_ns, peer)

    def on_decline(self, peer: int, body: bytes | memoryview) -> None:
        """Schedule an early resend after the presumed leader has declined forwarded batches. By then the core
        may know the new leader.
        """
        messages.decode(messages.NotLeader, body)
        if peer == self.log.leader and self.pending:
            self.resend_ns = min(self.resend_ns, self.context.now_ns + 20 * MILLISECOND_NS)

    # -- outcomes

    def _on_proposal_outcome(
        self, own: list[InflightBatch], origins: list[Forwarded], outcome: Outcome
    ) -> None:
        """Handle the core's answer to a proposal that held local and forwarded batches."""
        if isinstance(outcome, Refused):
            if own:
                self._on_proposal_refused(own)
            if outcome.reason == REASON_NOT_LEADER:
                decline = messages.encode(messages.NotLeader(outcome.leader))
                for peer in dict.fromkeys([each.peer for each in origins]):
                    self.context.send(peer, self.log.number, messages.KIND_NOT_LEADER, decline)
            self.resend_ns = min(self.resend_ns, self.context.now_ns + 5 * MILLISECOND_NS)
            return
        for pending in own:
            pending.maybe_logged = True
            if pending.refused:
                pending.refused = False
                self.context.dirty[self.log.key] = None  # The batches behind it may be proposed now.
        if isinstance(outcome, Accepted):
            self.tick_index = max(self.tick_index, outcome.index)
            marks = [pending.trace.context for pending in own if pending.trace is not None]
            marks += [found[0] for each in origins if each.trace and (found := parse_traceparent(each.trace))]
            if marks and outcome.index:
                self.entries.begin(outcome.index, marks)

    def _on_proposal_refused(self, own: list[InflightBatch]) -> None:
        for pending in own:
            pending.refused = True
        for pending in self.pending.values():
            if pending.sequence >= own[0].sequence:
                # Some later batches may be in the log already. The state machine skips them as out of order.
                pending.sent = False

    def answer(self, sequence: int, replies: list[bytes] | None) -> None:
        """Deliver the replies of an applied batch, or requeue its commands if their keys were frozen by a
        migration or locked by a transaction. `replies` is None if they are no longer available.
        """
        pending = self.pending.pop(sequence, None)
        if pending is None:
            return
        self.answered = max(self.answered, sequence)
        self.draining = self.draining and bool(self.pending)
        self.resend_wait_ns = self.bounds.resend_ns
        self.resend_ns = self.context.now_ns + self.resend_wait_ns if self.pending else NEVER
        runs = pending.builder.runs
        now_ns, count = self.context.now_ns, len(pending.builder.commands)
        if pending.trace is None and now_ns - runs[0].arrived_ns >= self.clients.monitor.threshold_ns:
            self.clients.sampler.on_slow(runs[0])
            self._trace(pending)
        self.linger.answered(now_ns, runs[0].arrived_ns, count, self.waiting)
        if self.waiting and not self.held:
            self.context.dirty[self.log.key] = None
        if pending.trace is not None:
            self.context.tracer.end(pending.trace)
        if replies is LOCKED:
            self.refusals = self.log.machine.refusals(self.context.node)
            self.requeue_unsent()  # Requeue the later commands too, to preserve their order.
        if replies is FROZEN or replies is LOCKED:
            self.clients.requeue(runs, first=True)
        elif replies is None or len(replies) != len(pending.builder.commands):
            self.clients.deliver_error(runs, REPLY_NOT_STORED)
        else:
            self.clients.deliver(runs, replies)

    def requeue_unsent(self) -> None:
        """Return the commands whose batches have no sequence number yet to their connections' queues, so that
        they are routed again.
        """
        builders = (*self.closed, *self.builders.values())
        runs = [run for builder in builders for run in builder.runs]
        self.closed.clear()
        self.builders = {protocol: BatchBuilder(protocol) for protocol in self.builders}
        self.waiting = 0
        self.draining = bool(self.pending)
        self.clients.requeue(runs)

    def on_snapshot_installed(self, last: int, replaces: bool) -> None:
        """After a snapshot was installed, report the batches up to sequence number `last` as indeterminate:
        it contains their effects but not their replies. `replaces` means that it discarded the log's history.
        """
        for sequence in [sequence for sequence in self.pending if sequence <= last]:
            self.answer(sequence, None)
        if replaces:
            # The next batch cannot follow one that was applied only in the discarded history.
            self.answered = last
            self._relink_batches()

    # -- timers

    def oldest_ns(self) -> int:
        """Return the arrival time of the oldest unanswered write, or `NEVER` if there is none."""
        oldest = NEVER
        for pending in self.pending.values():
            for run in pending.builder.runs:
                if not run.done:
                    oldest = min(oldest, run.arrived_ns)
                    break
        for builder in (*self.closed, *self.builders.values()):
            if builder.runs:
                oldest = min(oldest, builder.runs[0].arrived_ns)
        return oldest

    def deadline_ns(self) -> int:
        """Return the time at which batches must be resent."""
        if not self.pending or not self.log.leader:
            return NEVER
        if self.log.leader != self.context.node:
            return self.resend_ns
        # A leader's own batches are in its log, unless the core rejected them.
        for pending in self.pending.values():
            if not pending.sent:
                return max(self.resend_ns, self.context.now_ns + MILLISECOND_NS)
        return NEVER

    def expire(self, limit: int) -> None:
        """Time out the commands that arrived at or before `limit`.

        A command that may be in a log is reported as indeterminate. Any other is rejected.
        """
        abandoned = []
        reduced = False
        for pending in self.pending.values():
            builder = pending.builder
            if pending.maybe_logged or pending.sent:
                late = [run for run in builder.runs if run.arrived_ns <= limit and not run.done]
                self.clients.deliver_error(late, INDETERMINATE)
            else:
                # A command that is reported as rejected must not be executed with the rest of its batch.
                late = builder.remove_late(limit)
                self.clients.deliver_error(late, NO_QUORUM)
                reduced |= bool(late)
            if all(run.done for run in builder.runs):
                abandoned.append(pending.sequence)
        for sequence in abandoned:
            pending = self.pending.pop(sequence)
            if pending.trace is not None:
                self.context.tracer.end(pending.trace, "timed out")
        if abandoned or reduced:
            self._relink_batches()
        self._expire_waiting(limit)

    def _relink_batches(self) -> None:
        """Re-encode the batches in flight, so that none names an abandoned batch as its predecessor."""
        after = self.answered
        self.resend_wait_ns = self.bounds.resend_ns
        for pending in self.pending.values():
            pending.payload = self._encode(pending.sequence, after, pending.builder)
            pending.sent = False
            after = pending.sequence

    def _expire_waiting(self, limit: int) -> None:
        for builder in (*self.closed, *self.builders.values()):
            late = builder.remove_late(limit)
            self.waiting -= sum(run.count for run in late)
            self.clients.deliver_error(late, NO_QUORUM)
        self.closed = deque(builder for builder in self.closed if builder.commands)

    def check(self) -> None:
        """Check the invariants of the batch queues."""
        assert len(self.pending) <= self.bounds.batches_in_flight, "more batches in flight than allowed"
        assert list(self.pending) == sorted(self.pending), "pending batches are out of order"
        assert self.waiting == sum(len(b.commands) for b in (*self.closed, *self.builders.values())), (
            f"waiting counts {self.waiting} commands"
        )
