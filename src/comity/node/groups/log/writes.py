"""The write path of a log replica: collects commands into batches, proposes or forwards them, and replies.

`replica.py` explains how batches are identified, and why it is safe to send one repeatedly.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from operator import attrgetter

import msgspec

from comity.node.clients.command_info import LOG
from comity.node.clients.connection import ClientRequest
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import STALE_EPOCH
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.linger import BatchLinger
from comity.node.groups.log.tracing import EntryTracer
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import HELD, INDETERMINATE, NO_QUORUM, REPLY_NOT_STORED
from comity.node.runtime.spans import ActiveSpan, parse_traceparent
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, REASON_NOT_LEADER, Accepted, Outcome, Refused
from comity.replica.logged.core import LARGE_ENTRY_BYTES
from comity.store.commands.two_phase import DECIDE
from comity.store.payloads.batches import FROZEN, batch_has_origin, encode_batch, encode_proposal

COUNTED_BATCH_BYTES = 128 << 10
"""A smaller batch cannot have enough arguments to need a `TimeoutExtension`, so its arguments are not
counted.
"""
SLOW_BATCH_BYTES = 2 << 20
"""A larger batch is resent late during a `TimeoutExtension`, because a duplicate costs as much to log."""
MAX_EXPIRY_ENTRIES = 8
"""The most empty entries that are proposed at a time to reclaim expired keys."""

_is_sent = attrgetter("sent")
_size = attrgetter("size")
_commands = attrgetter("commands")
_trace_of = attrgetter("trace")


class BatchBuilder(msgspec.Struct, eq=False):
    """The commands collected for one batch, and the client requests that wait for their replies."""

    protocol: int
    """The RESP version of the replies."""
    catalogue_version: int = 0
    """The catalogue version under which the commands were routed. It is set when the batch gets its sequence
    number.
    """
    refusals: int = 0
    """The `Batch.refusals`, which is set with the sequence number too."""
    commands: list[list[bytes]] = []
    requests: list[ClientRequest] = []
    size: int = 0

    def remove(self, is_removed: Callable[[ClientRequest], bool]) -> list[ClientRequest]:
        """Remove and return the client requests for which `is_removed` is true."""
        removed: list[ClientRequest] = []
        runs: list[ClientRequest] = []
        commands: list[list[bytes]] = []
        position = 0
        for run in self.requests:
            if is_removed(run):
                removed.append(run)
            else:
                runs.append(run)
                commands.extend(self.commands[position : position + run.count])
            position += run.count
        if removed:
            self.size = self.size * len(commands) // len(self.commands)
            self.requests, self.commands = runs, commands
        return removed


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


class Forwarded(msgspec.Struct, frozen=True, gc=False):
    """A batch that another node has forwarded to this leader."""

    peer: int
    batch: bytes
    trace: str


class WritePipeline:
    """Tracks this node's writes to one log, from their arrival until they are applied locally."""

    def __init__(
        self, log: LogReplicaBase, clients: ClientManager, entries: EntryTracer, combines_batches: bool
    ) -> None:
        self.replica = log
        self.entry_tracer = entries
        self.context = log.context
        self.bounds = log.context.bounds
        self.max_entry_bytes = self.bounds.frame_bytes if combines_batches else 1
        """The size limit for combining several batches into one log entry."""
        self.clients = clients
        self.builders = {2: BatchBuilder(2), 3: BatchBuilder(3)}
        """The open batch for each RESP version. All replies to one batch use the same version."""
        self.closed_batches: deque[BatchBuilder] = deque()
        """The closed batches that have no sequence number yet, oldest first."""
        self.waiting_commands = 0
        """The number of commands in the open and the closed batches."""
        self.inflight_batches: dict[int, InflightBatch] = {}
        """The batches in flight, by sequence number, in ascending order."""
        self.forwarded: list[Forwarded] = []
        """The batches that other nodes have forwarded to this leader, and that it has not proposed yet."""
        self.forwarded_size = 0
        """The total size in bytes of the batches in `forwarded`."""
        self.sequence = 0
        """The sequence number of this node's newest batch."""
        self.applied_sequence = 0
        """The highest sequence number that has been applied."""
        self.lock_rejections = 0
        """How many of this node's batches the state machine has rejected or left unfinished. Each
        new batch carries this count as `Batch.refusals`.
        """
        self.resend_ns = NEVER
        """The time at which the batches in flight are sent again."""
        self.resend_wait_ns = self.bounds.resend_ns
        """The delay before forwarded batches are sent again. It doubles with each resend."""
        self.draining = False
        """Whether batches from before a possible change of key ownership are still in flight. New commands
        must not be pipelined behind them.
        """
        self.linger = BatchLinger()
        self.last_proposal_index = 0
        """The log index of this leader's last accepted proposal. Until it is applied, the leader proposes no
        empty entry just to advance the log's time and expire keys.
        """
        self._expiry_entries = 1
        """The number of empty entries that were last proposed together."""
        self.large_entry_pending = False
        """Whether this leader's last proposal is a large entry that is not applied yet. Further batches wait
        here meanwhile. The core would reject them, and their nodes would have to send them again.
        """

    # -- incoming commands

    def submit(self, request: ClientRequest) -> None:
        """Add a client request's commands to the open batch."""
        connection = request.connection
        connection.add_outstanding(LOG, self.replica.number, request.count)
        self.waiting_commands += request.count
        bounds = self.bounds
        builder = self.builders[connection.protocol]
        if builder.size + request.size > bounds.batch_bytes:
            builder = self._split(request, builder)
        else:
            builder.commands += request.commands
            builder.requests.append(request)
            builder.size += request.size
        if len(builder.commands) >= bounds.batch_commands or builder.size >= bounds.batch_bytes:
            self.close_batch(builder)
        if self.waiting_commands >= bounds.commands_waiting:
            self.replica.admission_epoch = STALE_EPOCH  # Make admission notice that the queue is full.

    def submit_all(self, requests: list[ClientRequest]) -> None:
        """Add commands to the open batch, as described at `GroupHandle.submit_all`."""
        builder = self.builders[requests[0].connection.protocol]
        bounds, group_id = self.bounds, self.replica.number
        size, waiting = builder.size + sum(map(_size, requests)), self.waiting_commands + len(requests)
        if size >= bounds.batch_bytes or waiting >= bounds.batch_commands:
            for request in requests:
                self.submit(request)
            return
        for request in requests:
            connection = request.connection
            connection.mode = LOG
            connection.group_id = group_id
            connection.outstanding = 1
        builder.commands += chain.from_iterable(map(_commands, requests))
        builder.requests += requests
        builder.size = size
        self.waiting_commands = waiting
        if waiting >= bounds.commands_waiting:
            self.replica.admission_epoch = STALE_EPOCH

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
                builder.requests.append(part)
            part.count += 1
            part.commands.append(command)
            builder.commands.append(command)
            builder.size += size
        return builder

    def close_batch(self, builder: BatchBuilder) -> None:
        """Close a batch that has commands, and open a new one for its RESP version."""
        if builder.commands:
            self.closed_batches.append(builder)
            self.builders[builder.protocol] = BatchBuilder(builder.protocol)
            self.replica.admission_epoch = STALE_EPOCH

    @property
    def waiting_bytes(self) -> int:
        """The size of the commands whose batches have no sequence number yet."""
        gathered = self.builders[2].size + self.builders[3].size
        return (
            gathered + sum([builder.size for builder in self.closed_batches])
            if self.closed_batches
            else gathered
        )

    def expiry_due(self) -> bool:
        """Return whether this node is the leader, and a key has expired by the wall clock but not yet by the
        time recorded in the log.
        """
        due = self.replica.machine.next_expiry_ms()
        return due is not None and due <= self.context.wall_ms and self.replica.leader == self.context.node

    # -- the event loop

    def send_batches(self, now_ns: int, leader: int) -> None:
        """Close the batches that are ready. Propose them if this node leads, else forward them to
        the leader.
        """
        context = self.context
        if self.linger.until_ns != NEVER:
            self.linger.tick(now_ns, self.waiting_commands)
        if self.waiting_commands or self.closed_batches:
            if self.replica.has_locks:
                self._hold_back_locked()
            self._close_batches(leader)
        if self.inflight_batches and context.timeout_extension.ns:
            self._renew_extension()
        if leader != context.node:
            if self.inflight_batches and leader:
                self._forward(leader, now_ns)
        elif context.groups_at_barrier is not None:
            context.groups_at_barrier[self.replica.key] = None
        elif self.forwarded or self.has_unsent_batches or self.expiry_due():
            self._propose(now_ns)

    def _hold_back_locked(self) -> None:
        """Requeue the transactions, scripts and blocking commands whose keys are locked on this replica, as
        the dispatcher does for other commands. The log would reject them together with this node's other
        batches, so their retries could keep out the decision that releases the locks.
        """

        def is_locked(run: ClientRequest) -> bool:
            args = run.commands[0]
            runs_alone = run.count == 1 and (run.finish is not None or args[0] == b"EXEC")
            return runs_alone and self.replica.is_blocked(args)

        if locked := self._remove_waiting(is_locked):
            self.context.lock_contended = True
            self.context.timers.invalidate(TimerId.TRANSACTIONS)
            self.clients.requeue(locked)

    def _renew_extension(self) -> None:
        """Keep the timeouts extended while a large batch is in flight, which its deadline bounds."""
        for pending in self.inflight_batches.values():
            if len(pending.payload) > COUNTED_BATCH_BYTES:
                arguments = sum(map(len, pending.builder.commands))
                self.context.timeout_extension.expect_request(arguments, len(pending.payload))

    def leader_changed(self) -> None:
        """Reset the retry state and mark all batches in flight for resending, because the leader has changed
        or was lost.
        """
        self.last_proposal_index = 0  # That entry may have been lost with the leader.
        if self.large_entry_pending:
            self.large_entry_pending, self.forwarded, self.forwarded_size = False, [], 0
        self.resend_wait_ns = self.bounds.resend_ns
        self.resend_ns = NEVER
        self.resend_all()

    def resend_all(self) -> None:
        """Mark all batches in flight as unsent, because earlier messages may have been lost."""
        for pending in self.inflight_batches.values():
            pending.sent = False

    @property
    def held(self) -> bool:
        """Whether the open batch should wait for more commands.

        It waits only while it is small, and either another batch is in flight or `BatchLinger` expects more
        commands.
        """
        if self.closed_batches or self.waiting_commands >= self.bounds.batch_ahead_commands:
            return False
        for pending in self.inflight_batches.values():
            if pending.awaited:
                return True
        return self.linger.until_ns != NEVER and self.linger.is_lingering(self.waiting_commands)

    def _close_batches(self, leader: int) -> None:
        """Give the batches that are ready their sequence numbers, as far as the limit in flight allows."""
        context, inflight, closed = self.context, self.inflight_batches, self.closed_batches
        while len(inflight) < self.bounds.batches_in_flight:
            if not closed:
                if not self.waiting_commands or self.held:
                    return
                for builder in self.builders.values():
                    if builder.commands:
                        self.close_batch(builder)
            if not leader or not closed:
                return
            builder = closed.popleft()
            commands = builder.commands
            builder.catalogue_version, builder.refusals = context.catalogue_version, self.lock_rejections
            self.waiting_commands -= len(commands)
            self.sequence = sequence = self.sequence + 1
            after = next(reversed(inflight)) if inflight else self.applied_sequence
            payload = self._encode(sequence, after, builder)
            if len(payload) > COUNTED_BATCH_BYTES:
                context.timeout_extension.expect_request(sum(map(len, commands)), len(payload))
            awaited = commands[0][0] != DECIDE or any(args[0] != DECIDE for args in commands)
            pending = InflightBatch(sequence, builder, payload, awaited=awaited, closed_ns=context.now_ns)
            inflight[sequence] = pending
            if context.tracer.open_spans:
                self._trace(pending)
            context.metrics.batches += 1
            context.metrics.batched_commands += len(commands)

    @property
    def has_unsent_batches(self) -> bool:
        """Whether a batch in flight has yet to be proposed or forwarded."""
        return not all(map(_is_sent, self.inflight_batches.values()))

    def take_sole_batch(self) -> bytes | None:
        """If the only commands are in one small and untraced open batch that need not wait, put it in flight
        and return it. The caller must append it to the log.
        """
        if not (builder := self.builders[2]).commands:
            builder = self.builders[3]
        commands, context, count = builder.commands, self.context, self.waiting_commands
        if (
            self.inflight_batches
            or not count
            or count != len(commands)
            or builder.size > COUNTED_BATCH_BYTES
            or commands[0][0] == DECIDE
            or self.replica.machine.context.txns.votes
            or (self.linger.until_ns != NEVER and self.held)
            or (context.tracer.open_spans and any(map(_trace_of, builder.requests)))
        ):
            return None
        sequence = self.sequence + 1
        builder.catalogue_version, builder.refusals = context.catalogue_version, self.lock_rejections
        payload = self._encode(sequence, self.applied_sequence, builder)
        if len(payload) > COUNTED_BATCH_BYTES:
            return None
        self.builders[builder.protocol] = BatchBuilder(builder.protocol)
        self.sequence, self.waiting_commands = sequence, 0
        self.inflight_batches[sequence] = InflightBatch(
            sequence, builder, payload, sent=True, maybe_logged=True, closed_ns=context.now_ns
        )
        context.metrics.batches += 1
        context.metrics.batched_commands += count
        return payload

    def take_sole_forwarded_batch(self) -> bytes | None:
        """If the only batch to propose is a small and untraced one from a peer, remove and return it. The
        caller must append it to the log.
        """
        if (
            len(self.forwarded) != 1
            or self.forwarded_size > COUNTED_BATCH_BYTES
            or self.forwarded[0].trace
            or self.waiting_commands
            or self.inflight_batches
        ):
            return None
        self.forwarded_size = 0
        return self.forwarded.pop().batch

    def _trace(self, pending: InflightBatch) -> None:
        """Start a span for a batch that contains traced commands."""
        runs = [run for run in pending.builder.requests if run.connection.trace and run.trace]
        if not runs:
            return
        marks = [run.trace.context for run in runs if run.trace is not None]
        spans, count = self.context.tracer, len(pending.builder.commands)
        for run, mark in zip(runs, marks, strict=True):
            if run.arrived_ns < pending.closed_ns:
                spans.record("batch wait", mark, run.arrived_ns, keyspace=self.replica.name)
        pending.trace = spans.begin_shared(
            "batch", marks, pending.closed_ns, keyspace=self.replica.name, commands=count
        )

    def _encode(self, sequence: int, after: int, builder: BatchBuilder) -> bytes:
        return encode_batch(
            self.context.node,
            self.context.incarnation,
            sequence,
            after,
            builder.protocol,
            builder.commands,
            builder.catalogue_version,
            builder.refusals,
        )

    def _propose(self, now_ns: int) -> None:
        """Propose the forwarded batches and this node's unsent ones. If there are none and keys are due to
        expire, propose an empty entry that advances the log's time.
        """
        if self.context.clock_unchecked or self.large_entry_pending:
            return
        batches: list[bytes] = []
        origins: list[Forwarded] = []
        own: list[InflightBatch] = []
        room = self.max_entry_bytes
        log = self.replica
        forwarded, self.forwarded = self.forwarded, []
        self.forwarded_size = 0
        for position, each in enumerate(forwarded):
            if batches and len(each.batch) > room:
                if self._propose_batches(batches, own, origins, now_ns):
                    self.forwarded = forwarded[position:]
                    self.forwarded_size = sum(len(waiting.batch) for waiting in self.forwarded)
                    return
                batches, origins, room = [], [], self.max_entry_bytes
            batches.append(each.batch)
            origins.append(each)
            room -= len(each.batch)
        for pending in self.inflight_batches.values():
            if pending.sent:
                continue
            if batches and len(pending.payload) > room:
                if self._propose_batches(batches, own, origins, now_ns):
                    return
                batches, origins, own, room = [], [], [], self.max_entry_bytes
            pending.sent = True
            own.append(pending)
            batches.append(pending.payload)
            room -= len(pending.payload)
            if pending.refused:
                break  # Later batches must follow this one in the log, so wait until it is accepted.
        if batches:
            self._propose_batches(batches, own, origins, now_ns)
        elif (
            self.expiry_due()
            and not log.committed_entries
            and self.last_proposal_index <= log.machine.applied
        ):
            self._propose_expiry(now_ns)

    def _propose_expiry(self, now_ns: int) -> None:
        """Propose empty entries, which advance the log's time. Each reclaims a limited number of expired
        keys, so their number doubles while keys that have expired by the log's time remain.
        """
        machine = self.replica.machine
        is_behind = (machine.next_expiry_ms() or 0) <= machine.stamp_ms and not self.replica.has_locks
        self._expiry_entries = min(2 * self._expiry_entries, MAX_EXPIRY_ENTRIES) if is_behind else 1
        for _ in range(self._expiry_entries):
            self._propose_batches([], [], [], now_ns)

    def _propose_batches(
        self, batches: list[bytes], own: list[InflightBatch], origins: list[Forwarded], now_ns: int
    ) -> bool:
        """Propose the batches as one log entry. Return True if it is large, so that others must wait."""
        stamp = self.context.wall_ms  # The state machine ignores a stamp that is behind the log's time.
        request = self.context.next_request_id()
        payload = encode_proposal(
            stamp, batches, self.context.format, self.context.request_limits.string_bytes
        )
        on_outcome = self._on_proposal_outcome
        if len(payload) > LARGE_ENTRY_BYTES:
            on_outcome, self.large_entry_pending = self._on_large_proposal_outcome, True
        self.replica.core_callbacks[request] = partial(on_outcome, own, origins)
        self.replica.core.propose(now_ns, request, payload)
        return self.large_entry_pending

    def _on_large_proposal_outcome(
        self, own: list[InflightBatch], origins: list[Forwarded], outcome: Outcome
    ) -> None:
        self._on_proposal_outcome(own, origins, outcome)
        self.large_entry_pending = self.large_entry_pending and isinstance(outcome, Accepted)

    def on_entries_applied(self) -> None:
        """Resume proposing if the large entry has been applied."""
        if self.replica.machine.applied >= self.last_proposal_index:
            self.large_entry_pending = False
            self.context.dirty_groups[self.replica.key] = None

    def _postpone_resend(self) -> None:
        """Give a large batch in flight half of the `TimeoutExtension` before it is resent."""
        if any(len(pending.payload) > SLOW_BATCH_BYTES for pending in self.inflight_batches.values()):
            delay_ns = self.resend_wait_ns + self.context.timeout_extension.ns // 2
            self.resend_ns = self.context.now_ns + delay_ns

    def _forward(self, leader: int, now_ns: int) -> None:
        if now_ns >= self.resend_ns:
            self.context.metrics.resent_batches += len(self.inflight_batches)
            self.resend_wait_ns = min(self.resend_wait_ns * 2, self.bounds.request_deadline_ns)
            for pending in self.inflight_batches.values():
                pending.sent = False
        # In order, and nothing sent before: where one is lost those behind it are passed over, and time
        # has all of them sent again.
        unsent = [pending for pending in self.inflight_batches.values() if not pending.sent]
        if not unsent:
            return
        for pending in unsent:
            pending.sent = pending.maybe_logged = True
            trace = pending.trace.context.traceparent() if pending.trace is not None else ""
            forward = messages.encode(messages.Forward([pending.payload], trace))
            self.context.send(leader, self.replica.number, messages.KIND_FORWARD, forward)
        self.context.metrics.forwarded_batches += len(unsent)
        if len(unsent) == len(self.inflight_batches):
            self.resend_ns = now_ns + self.resend_wait_ns
        if self.context.timeout_extension.ns:
            self._postpone_resend()

    # -- peer messages

    def on_forward(self, peer: int, body: bytes | memoryview) -> None:
        """Queue another node's batches for the next proposal, or decline them if this node is not the leader.
        They are dropped if they name another origin or the queue is full.
        """
        forward = messages.decode(messages.Forward, body)
        if self.replica.core.leader != self.context.node:
            decline = messages.encode(messages.NotLeader(self.replica.core.leader))
            self.context.send(peer, self.replica.number, messages.KIND_NOT_LEADER, decline)
            return
        if not all(batch_has_origin(batch, peer) for batch in forward.batches):
            # A forged batch with a high sequence number would block all later batches of the real origin.
            self.context.metrics.peer_messages_refused += 1
            return
        size = sum(map(len, forward.batches))
        if self.forwarded and self.forwarded_size + size > self.bounds.forwarded_bytes:
            return  # The origin will retry.
        self.forwarded_size += size
        self.forwarded.extend(Forwarded(peer, batch, forward.trace) for batch in forward.batches)
        self.replica.core.awaited(self.context.now_ns, peer)

    def on_decline(self, peer: int, body: bytes | memoryview) -> None:
        """Schedule an early resend after the presumed leader has declined forwarded batches. By then the core
        may know the new leader.
        """
        messages.decode(messages.NotLeader, body)
        if peer == self.replica.leader and self.inflight_batches:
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
                    self.context.send(peer, self.replica.number, messages.KIND_NOT_LEADER, decline)
            self.resend_ns = min(self.resend_ns, self.context.now_ns + 5 * MILLISECOND_NS)
            return
        marks = []
        for pending in own:
            pending.maybe_logged = True
            if pending.refused:
                pending.refused = False
                # The batches behind it may be proposed now.
                self.context.dirty_groups[self.replica.key] = None
            if pending.trace is not None:
                marks.append(pending.trace.context)
        if isinstance(outcome, Accepted):
            self.last_proposal_index = max(self.last_proposal_index, outcome.index)
            if origins:
                marks += [
                    found[0] for each in origins if each.trace and (found := parse_traceparent(each.trace))
                ]
            if marks and outcome.index:
                self.entry_tracer.begin(outcome.index, marks)

    def _on_proposal_refused(self, own: list[InflightBatch]) -> None:
        for pending in own:
            pending.refused = True
        for pending in self.inflight_batches.values():
            if pending.sequence >= own[0].sequence:
                # Some later batches may be in the log already. The state machine skips them as out of order.
                pending.sent = False

    def on_batch_applied(self, sequence: int, replies: list[bytes] | None) -> None:
        """Deliver the replies of an applied batch, and requeue the commands that were not executed; see
        `Answer`. `replies` is None if they are no longer available.
        """
        pending = self.inflight_batches.pop(sequence, None)
        if pending is None:
            return
        now_ns, runs, count = self.context.now_ns, pending.builder.requests, len(pending.builder.commands)
        self.applied_sequence = max(self.applied_sequence, sequence)
        self.resend_wait_ns = self.bounds.resend_ns
        if not self.inflight_batches:
            self.draining, self.resend_ns = False, NEVER
        else:
            self.resend_ns = now_ns + self.resend_wait_ns
            if self.context.timeout_extension.ns and self.replica.leader != self.context.node:
                self._postpone_resend()
        arrived_ns = runs[0].arrived_ns
        if now_ns - arrived_ns >= self.clients.monitor.threshold_ns and pending.trace is None:
            self.clients.sampler.on_slow(runs[0])
            self._trace(pending)
        self.linger.on_answered(now_ns, arrived_ns, count, self.waiting_commands)
        if self.waiting_commands and not self.held:
            self.context.dirty_groups[self.replica.key] = None
        if pending.trace is not None:
            self.context.tracer.end(pending.trace)
        self.replica.record_write(runs)
        if replies and len(replies) == count:
            self.clients.deliver(runs, replies)
        elif replies is None:
            self.clients.deliver_error(runs, REPLY_NOT_STORED)
        elif replies is FROZEN:
            self.clients.requeue(runs, first=True)
        else:
            unexecuted = self._deliver_leading(runs, replies)
            self.lock_rejections = self.replica.machine.rejected_batch_count(self.context.node)
            self.requeue_unsent()  # Requeue the later commands too, to preserve their order.
            self.clients.requeue(unexecuted, first=True)

    def _deliver_leading(self, runs: list[ClientRequest], replies: list[bytes]) -> list[ClientRequest]:
        """Deliver the replies to the first commands of a batch, and return requests for the others."""
        position = 0
        for at, run in enumerate(runs):
            own = replies[position : position + run.count]
            position += run.count
            if len(own) == run.count:
                self.clients.deliver([run], own)
            elif not own:
                return runs[at:]
            elif run.finish is not None:  # An internal caller needs all its replies at once.
                self.clients.deliver([run], own + [HELD] * (run.count - len(own)))
            else:
                done = msgspec.structs.replace(run, commands=run.commands[: len(own)], count=len(own))
                run.commands, run.count = run.commands[len(own) :], run.count - len(own)
                self.clients.deliver([done], own)
                return runs[at:]
        return []

    def requeue_unsent(self) -> None:
        """Return the commands whose batches have no sequence number yet to their connections' queues, so that
        they are routed again.
        """
        builders = (*self.closed_batches, *self.builders.values())
        runs = [run for builder in builders for run in builder.requests]
        self.closed_batches.clear()
        self.builders = {protocol: BatchBuilder(protocol) for protocol in self.builders}
        self.waiting_commands = 0
        self.draining = bool(self.inflight_batches)
        self.clients.requeue(runs)

    def on_snapshot_installed(self, last: int, replaces: bool) -> None:
        """After a snapshot was installed, report the batches up to sequence number `last` as indeterminate:
        it contains their effects but not their replies. `replaces` means that it discarded the log's history.
        """
        for sequence in [sequence for sequence in self.inflight_batches if sequence <= last]:
            self.on_batch_applied(sequence, None)
        if replaces:
            # The next batch cannot follow one that was applied only in the discarded history.
            self.applied_sequence = last
            self._relink_batches()

    # -- timers

    def oldest_ns(self) -> int:
        """Return the arrival time of the oldest unanswered write, or `NEVER` if there is none."""
        oldest = NEVER
        for pending in self.inflight_batches.values():
            for run in pending.builder.requests:
                if not run.done:
                    oldest = min(oldest, run.arrived_ns)
                    break
        if self.waiting_commands:
            for builder in (*self.closed_batches, *self.builders.values()):
                if builder.requests:
                    oldest = min(oldest, builder.requests[0].arrived_ns)
        return oldest

    def deadline_ns(self) -> int:
        """Return the time at which batches must be resent."""
        if not self.inflight_batches or not self.replica.leader:
            return NEVER
        if self.replica.leader != self.context.node:
            return self.resend_ns
        # A leader's own batches are in its log, unless the core rejected them.
        if not self.has_unsent_batches or self.large_entry_pending:
            return NEVER
        return max(self.resend_ns, self.context.now_ns + MILLISECOND_NS)

    def expire(self, limit: int) -> None:
        """Time out the commands that arrived at or before `limit`.

        A command that may be in a log is reported as indeterminate. Any other is rejected.
        """

        def is_late(run: ClientRequest) -> bool:
            return run.arrived_ns <= limit

        abandoned = []
        reduced = False
        for pending in self.inflight_batches.values():
            builder = pending.builder
            if pending.maybe_logged or pending.sent:
                late = [run for run in builder.requests if is_late(run) and not run.done]
                self.clients.deliver_error(late, INDETERMINATE)
            else:
                # A command that is reported as rejected must not be executed with the rest of its batch.
                late = builder.remove(is_late)
                self.clients.deliver_error(late, NO_QUORUM)
                reduced |= bool(late)
            if all(run.done for run in builder.requests):
                abandoned.append(pending.sequence)
        for sequence in abandoned:
            pending = self.inflight_batches.pop(sequence)
            if pending.trace is not None:
                self.context.tracer.end(pending.trace, "timed out")
        if abandoned or reduced:
            self._relink_batches()
        self.clients.deliver_error(self._remove_waiting(is_late), NO_QUORUM)

    def _relink_batches(self) -> None:
        """Re-encode the batches in flight, so that none names an abandoned batch as its predecessor."""
        after = self.applied_sequence
        self.resend_wait_ns = self.bounds.resend_ns
        for pending in self.inflight_batches.values():
            pending.payload = self._encode(pending.sequence, after, pending.builder)
            pending.sent = False
            after = pending.sequence

    def _remove_waiting(self, is_removed: Callable[[ClientRequest], bool]) -> list[ClientRequest]:
        """Remove and return the requests without a sequence number for which `is_removed` is true."""
        builders = (*self.closed_batches, *self.builders.values())
        removed = [run for builder in builders for run in builder.remove(is_removed)]
        self.waiting_commands -= sum([run.count for run in removed])
        self.closed_batches = deque([builder for builder in self.closed_batches if builder.commands])
        return removed

    def check(self) -> None:
        """Check the invariants of the batch queues."""
        assert len(self.inflight_batches) <= self.bounds.batches_in_flight, (
            "more batches in flight than allowed"
        )
        assert list(self.inflight_batches) == sorted(self.inflight_batches), (
            "pending batches are out of order"
        )
        assert self.waiting_commands == sum(
            len(b.commands) for b in (*self.closed_batches, *self.builders.values())
        ), f"waiting counts {self.waiting_commands} commands"
