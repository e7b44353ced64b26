"""Mutants of the node, its WAL and its store, tested with Raft."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from comity.formats.snapshots import decode_chunk, encode_chunk
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.log.batching import InflightBatch
from comity.node.groups.log.writes import WritePipeline
from comity.node.host import Host
from comity.node.runtime.messages import core as messages
from comity.node.storage.wal import WriteAheadLog
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, often, world
from comity.simulator.settings import Settings
from comity.store.engines import layout
from comity.store.machine.batch_dedup import BatchDedupTable, OriginRow
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Answer, Batch, decode_proposal, encode_proposal
from comity.store.sessions.expired_sessions import ExpiredSessions

_recover, _start, _admit, _stage = (
    WriteAheadLog.recover,
    Host.__init__,
    BatchDedupTable.admit,
    StateMachine.stage_chunk,
)
"""The original methods, which the mutants wrap."""
_skipped_sequences: dict[int, set[int]] = {}
"""The batch sequence numbers that `admit_gaps` has skipped, by `id` of the origin's row."""


def recover_torn(*arguments: Any) -> WriteAheadLog:
    """Recover the WAL without truncating its torn tail."""
    journal = _recover(*arguments)
    journal.truncations.clear()
    return journal


def start_with_local_clock(self: Host, *arguments: Any, **options: Any) -> None:
    """Create a node whose state machines apply entries at the local time instead of the logged time."""

    def apply(before: Any, index: int, term: int, payload: bytes) -> list[Answer]:
        now_ms = max(self.context.wall_ms, 1)
        proposal = decode_proposal(payload)
        answers: list[Answer] = before(
            index, term, encode_proposal(now_ms, proposal.batches, proposal.format)
        )
        return answers

    _start(self, *arguments, **options)
    for group in self.router.log_replicas():
        group.machine.apply = partial(apply, group.machine.apply)  # type: ignore[method-assign]


def admit_again(self: BatchDedupTable, batch: Batch, index: int) -> OriginRow | None:
    """Admit a batch that has already been applied."""
    row = _admit(self, batch, index)
    if row is not None and batch.sequence <= row.last_sequence:
        row.last_sequence = batch.sequence - 1
    return row


def admit_gaps(self: BatchDedupTable, batch: Batch, index: int) -> OriginRow | None:
    """Admit a batch although its predecessor is missing, and also admit that predecessor when it arrives
    late.
    """
    row = _admit(self, batch, index)
    if row is None:
        return None
    skipped = _skipped_sequences.setdefault(id(row), set())
    if row.last_sequence < batch.after:
        skipped.update(range(row.last_sequence + 1, batch.after + 1))
        row.last_sequence = batch.after
    elif batch.sequence in skipped:
        skipped.discard(batch.sequence)
        row.last_sequence = batch.sequence - 1
    return row


def forward_only_new(self: WritePipeline, leader: int, now_ns: int) -> None:
    """Forward only new batches, and retransmit in reverse order, so that a lost batch follows its
    successors.
    """
    if now_ns >= self.resend_ns:
        self.resend_ns = now_ns + self.resend_wait_ns
        batches = [bytes(pending.payload) for pending in self.inflight_batches.values()][::-1]
    else:
        batches = [bytes(pending.payload) for pending in self.inflight_batches.values() if not pending.sent]
    for pending in self.inflight_batches.values():
        pending.sent = pending.maybe_logged = True
    if batches:
        self.resend_ns = min(self.resend_ns, now_ns + self.resend_wait_ns)
        body = messages.encode(messages.Forward(batches))
        self.context.send(leader, self.replica.number, messages.KIND_FORWARD, body)


def deliver_error_as_reply(self: ClientManager, runs: Sequence[ClientRequest], error: bytes) -> None:
    """Deliver a write's error as an ordinary reply, so that pipelined reads after it skip the read
    barrier.
    """
    for run in runs:
        if not run.done:
            self.deliver([run], [error] * run.count)


def stage_without_clients(
    self: StateMachine, index: int, term: int, members: bytes, cursor: bytes, next_cursor: bytes, data: bytes
) -> None:
    """Stage a snapshot chunk without its deduplication tables."""
    pairs, part = decode_chunk(data)
    forgotten = (layout.FAMILY_CLIENTS, layout.FAMILY_ORIGINS)
    kept = [(key, value) for key, value in pairs if not key or key[0] not in forgotten]
    if part is None or part.key[0] in forgotten:
        data = encode_chunk(kept)
    _stage(self, index, term, members, cursor, next_cursor, data)


def synced_too_early(self: StateMachine) -> None:
    """Report the applied index as durable, although only the flushed index is."""
    self.durable = self.applied


short_deadlines = world(Settings(bounds={"request_deadline_ns": 500 * plans.MS}), LEADERS_CUT_OFF)
"""A scenario in which requests time out long before a partitioned leader returns."""

evicted_client_sessions = world(
    Settings(latency_us=500, jitter_us=3000, fsync_us=(2000, 20_000), remembered=1),
    often("crash-leader crash crash-in-turn", 150, 20, 60),
)
"""A scenario in which clients retry idempotent requests, and stores remember only one client."""

stragglers = world(
    Settings(
        bounds={"log_bytes": 4096, "flush_bytes": 2048},
        loss=0.02,
        job_us=(5000, 60_000),
        options={"keep_log_bytes": 1},
    ),
    often("crash crash-all isolate crash-leader isolate-leader", 250, 50, 1200, 2500),
)
"""A scenario in which nodes are away for so long that they need a snapshot."""

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="torn-tail-accepted",
        wrong="recovery keeps a torn write-ahead log tail and appends after it",
        rule="recovery truncates an incomplete tail before appending",
        replacements=((WriteAheadLog, "recover", recover_torn),),
        plan=plans.storm,
    ),
    Mutant(
        name="gate-open",
        wrong="messages that must wait for fsync are sent immediately",
        rule="votes and acknowledgements are sent only after fsync",
        replacements=((WriteAheadLog, "hold_until_durable", always(False)),),
        plan=world(Settings(fsync_us=(500, 60_000)), often("crash-all crash-all crash", 400, 5, 20)),
        per_second=25,
        nodes=3,
    ),
    Mutant(
        name="expiry-by-local-clock",
        wrong="each replica expires keys by its own clock",
        rule="the timestamp in the log decides expiry",
        replacements=((Host, "__init__", start_with_local_clock),),
    ),
    Mutant(
        name="retry-applied-twice",
        wrong="a retried batch is applied twice",
        rule="each batch is applied once",
        replacements=((BatchDedupTable, "admit", admit_again),),
        plan=plans.mixed_faults,
    ),
    Mutant(
        name="batches-out-of-order",
        wrong="a retried batch is applied after later batches",
        rule="a connection's commands are applied in order, once each",
        replacements=(
            (BatchDedupTable, "admit", admit_gaps),
            (WritePipeline, "_forward", forward_only_new),
        ),
        plan=plans.mixed_faults,
    ),
    Mutant(
        name="refused-writes-cover-reads",
        wrong="pipelined reads after a rejected write skip the read barrier",
        rule="only an applied write makes the reads after it current",
        replacements=((ClientManager, "deliver_error", deliver_error_as_reply),),
        plan=short_deadlines,
        nodes=3,
    ),
    Mutant(
        name="false-refusal",
        wrong="a command that was sent but got no reply is reported as rejected",
        rule="an unknown outcome is reported as indeterminate",
        replacements=((InflightBatch, "maybe_logged", property(always(False), always(None))),),
        plan=short_deadlines,
    ),
    Mutant(
        name="snapshot-forgets-clients",
        wrong="a snapshot omits the deduplication table",
        rule="a snapshot contains the whole state (Raft paper 7, thesis 6.3)",
        replacements=((StateMachine, "stage_chunk", stage_without_clients),),
        plan=stragglers,
    ),
    Mutant(
        name="forgets-that-it-forgot",
        wrong="the first request of an expired client session is executed again",
        rule="a request's record is kept while the client may retry it (RIFL 2015)",
        replacements=((ExpiredSessions, "contains", always(False)),),
        plan=evicted_client_sessions,
        nodes=3,
    ),
    Mutant(
        name="compacts-too-early",
        wrong="the log is compacted up to the applied index, not the durable index",
        rule="an entry is compacted only after its effects are durable",
        replacements=((StateMachine, "synced", synced_too_early),),
        plan=stragglers,
    ),
)
