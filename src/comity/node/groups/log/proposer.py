"""Turns batches, this node's and those that others have forwarded, into proposals while this node leads."""

from collections.abc import Callable
from functools import partial

import msgspec

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.batching import COUNTED_BATCH_BYTES, InflightBatch
from comity.node.groups.log.clock_stop import ClockStop
from comity.node.groups.log.forward_filter import ForwardFilter
from comity.node.groups.log.gathering import MAX_GATHERED_BYTES, Gathering
from comity.node.groups.log.tracing import EntryTracer
from comity.node.runtime.messages import core as messages
from comity.node.runtime.spans import parse_traceparent
from comity.replica import NEVER, REASON_NOT_LEADER, Accepted, Outcome, Refused
from comity.replica.logged.core import LARGE_ENTRY_BYTES
from comity.store.payloads.batches import (
    batch_has_origin,
    command_count,
    decode_proposal,
    encode_proposal,
    may_commit_scripts,
)

MAX_EXPIRY_ENTRIES = 8
"""The most empty entries that are proposed at a time to reclaim expired keys."""


class Forwarded(msgspec.Struct, frozen=True, gc=False):
    """A batch that another node has forwarded to this leader."""

    peer: int
    batch: bytes
    trace: str


class Proposer:
    """Proposes the log entries of one group.

    `inflight_batches` is `WritePipeline.inflight_batches`. `on_refused` is called with this node's batches in
    a proposal that the core has rejected.
    """

    def __init__(
        self,
        log: LogReplicaBase,
        entries: EntryTracer,
        clock_stop: ClockStop,
        inflight_batches: dict[int, InflightBatch],
        on_refused: Callable[[list[InflightBatch]], None],
        combines_batches: bool,
    ) -> None:
        self.replica, self.context, self.bounds = log, log.context, log.context.bounds
        self.entry_tracer, self.inflight_batches, self._on_refused = entries, inflight_batches, on_refused
        self._clock_stop = clock_stop
        self.max_entry_bytes = self.bounds.frame_bytes if combines_batches else 1
        """The size limit for combining several batches into one log entry."""
        self.forwarded: list[Forwarded] = []
        """The batches that other nodes have forwarded to this leader, and that it has not proposed yet."""
        self.forwarded_size = 0
        """The total size in bytes of the batches in `forwarded`."""
        self._filter = ForwardFilter(log)
        self.gathers = combines_batches
        """Whether batches may wait for those of other nodes. A shard's have waited for their `Wave`."""
        self.gathering = Gathering(self.context.node)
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

    def leader_changed(self) -> None:
        """Forget the proposals to the previous leader."""
        self.last_proposal_index = 0  # That entry may have been lost with the leader.
        self._filter.clear()
        is_holding = self.large_entry_pending or self.replica.machine.indexes_are_overdue
        if is_holding or self.gathering.until_ns != NEVER:
            self.large_entry_pending = False
            self.drop_forwarded()
        self.gathering = Gathering(self.context.node)

    def drop_forwarded(self) -> None:
        """Forget the batches that wait here. Their nodes send them to the next leader."""
        self.forwarded, self.forwarded_size = [], 0

    def on_forward(self, peer: int, body: bytes | memoryview) -> None:
        """Queue another node's batches for the next proposal, or decline them if this node is not the leader.
        They are dropped if they are repeated, name another origin, or the queue is full.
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
        for batch in filter(self._filter.admit, forward.batches):
            self.forwarded_size += len(batch)
            self.forwarded.append(Forwarded(peer, batch, forward.trace))
        self.replica.core.awaited(self.context.now_ns, peer)

    def take_sole_batch(self) -> bytes | None:
        """If the only forwarded batch is small and untraced and need not wait, remove and return it. The
        caller must append it to the log.
        """
        if len(self.forwarded) != 1 or self.forwarded_size > COUNTED_BATCH_BYTES or self.forwarded[0].trace:
            return None
        if self.gathering.busy_until_ns and self.gathering.expects_other_than(self.forwarded[0].peer):
            return None
        self.forwarded_size, sole = 0, self.forwarded.pop()
        self._expect_next(sole)
        return sole.batch

    def _expect_next(self, proposed: Forwarded) -> None:
        if self.gathers and len(proposed.batch) <= MAX_GATHERED_BYTES:
            self.gathering.on_proposed(self.context.now_ns, proposed.peer, command_count(proposed.batch))

    def _hold_for_others(self, now_ns: int) -> bool:
        """Return whether the batches must wait for those of other nodes. If not, count them as proposed."""
        own = [pending for pending in self.inflight_batches.values() if not pending.sent]
        origins = {each.peer for each in self.forwarded} | ({self.context.node} if own else set())
        size_bytes = self.forwarded_size + sum([len(pending.payload) for pending in own])
        if origins and self.gathering.holds(now_ns, origins, size_bytes):
            return True
        for each in self.forwarded:
            self._expect_next(each)
        for pending in own:
            self.gathering.on_proposed(now_ns, self.context.node, len(pending.builder.commands))
        return False

    def expiry_due(self) -> bool:
        """Return whether this node is the leader, and a key has expired by the wall clock but not yet by the
        time recorded in the log. While that is stopped, only what has expired by it is due.
        """
        due = self.replica.machine.next_expiry_ms()
        if due is None or due > self.context.wall_ms or self.replica.leader != self.context.node:
            return False
        return not self._clock_stop.is_stopped or due <= self.replica.machine.stamp_ms

    def propose(self, now_ns: int) -> None:
        """Propose the forwarded batches and this node's unsent ones. If there are none and keys are due to
        expire, propose an empty entry that advances the log's time.
        """
        if self.context.clock_unchecked or self.large_entry_pending:
            return
        if self.replica.machine.indexes_are_overdue:  # Indexing must keep pace with the writes.
            self._propose_expiry(now_ns)
            return
        if (
            self.gathers
            and (self.forwarded or self.gathering.busy_until_ns)
            and self._hold_for_others(now_ns)
        ):
            return
        batches: list[bytes] = []
        origins: list[Forwarded] = []
        own: list[InflightBatch] = []
        room = self.max_entry_bytes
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
            batches.append(bytes(pending.payload))
            room -= len(pending.payload)
            if pending.refused:
                break  # Later batches must follow this one in the log, so wait until it is accepted.
        if batches:
            self._propose_batches(batches, own, origins, now_ns)
        else:
            self._propose_expiry(now_ns)

    def _propose_expiry(self, now_ns: int) -> None:
        """Propose empty entries if they are due. They advance the log's time. Each reclaims a limited number
        of expired keys, so their number doubles while keys that have expired by the log's time remain. Each
        also indexes deferred keys, and some existing ones for a new search index.
        """
        log, machine = self.replica, self.replica.machine
        if not self.expiry_due() or log.committed_entries or self.last_proposal_index > machine.applied:
            return
        is_behind = (machine.next_expiry_ms() or 0) <= machine.stamp_ms and not machine.context.txns.votes
        is_behind = is_behind and not machine.is_indexing  # Clients would wait behind all its long steps.
        self._expiry_entries = min(2 * self._expiry_entries, MAX_EXPIRY_ENTRIES) if is_behind else 1
        for _ in range(self._expiry_entries):
            self._propose_batches([], [], [], now_ns)

    def _propose_batches(
        self, batches: list[bytes], own: list[InflightBatch], origins: list[Forwarded], now_ns: int
    ) -> bool:
        """Propose the batches as one log entry. Return True if it is large, so that others must wait."""
        if own and origins and may_commit_scripts(batches[len(origins)]):
            forwarded = batches[: len(origins)]
            if not any(map(may_commit_scripts, forwarded)):  # Their writes could make the scripts run again.
                batches = batches[len(origins) :] + forwarded
        # The state machine ignores a stamp that is behind the log's time.
        stamp = self._clock_stop.stamp_ms(batches) if self._clock_stop.is_stopped else self.context.wall_ms
        payload = encode_proposal(stamp, batches, self.context.format, *self.context.request_limits.logged)
        on_outcome = self._on_proposal_outcome
        if len(payload) > LARGE_ENTRY_BYTES:
            on_outcome, self.large_entry_pending = self._on_large_proposal_outcome, True
            if own and len(batches) == 1:
                (own[0].payload,) = decode_proposal(payload).batches
                own[0].release_arguments(payload)
        elif self.replica.steps and (index := self.replica.steps.append(payload)):
            on_outcome(own, origins, Accepted(index))
            return False
        request = self.context.next_request_id()
        self.replica.core_callbacks[request] = partial(on_outcome, own, origins)
        self.replica.core.propose(now_ns, request, payload)
        return self.large_entry_pending

    def _on_proposal_outcome(
        self, own: list[InflightBatch], origins: list[Forwarded], outcome: Outcome
    ) -> None:
        """Handle the core's answer to a proposal that held local and forwarded batches."""
        if isinstance(outcome, Refused):
            self._filter.clear()
            self._on_refused(own)
            if outcome.reason == REASON_NOT_LEADER:
                decline = messages.encode(messages.NotLeader(outcome.leader))
                for peer in dict.fromkeys([each.peer for each in origins]):
                    self.context.send(peer, self.replica.number, messages.KIND_NOT_LEADER, decline)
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
