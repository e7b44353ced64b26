"""The local replica of a leaderless group: its protocol core, its stored per-key records (cells) and its
clients' requests.

Each single-key command is one operation of the core. A connection's replies are delivered in the order of its
commands. A multi-key command is split into one operation per key, and is accepted only at consistency levels
that promise no atomicity across keys.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, starmap
from typing import Any

from comity.formats import phrases, resp
from comity.formats.requests import SINGLE_BYTES
from comity.keyspaces import command_support
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.groups.base import MAX_BATCH_COMMANDS, STALE_EPOCH
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.keyed.cold_keys import ColdKeys
from comity.node.groups.keyed.direct import DirectOperations
from comity.node.groups.keyed.expiry import ExpiryReclaimer
from comity.node.groups.keyed.listings import Listings
from comity.node.groups.keyed.requests import KeyedRequest, KeyedSubRequest, Lane, ReplyMerger
from comity.node.groups.keyed.siblings import SiblingOperations
from comity.node.groups.keyed.write_throttle import WriteThrottle
from comity.node.groups.local import KeyedReplicaBase
from comity.node.runtime.context import NodeContext
from comity.node.runtime.disk_reads import Fetch
from comity.node.runtime.errors import INDETERMINATE, NO_QUORUM, OVERLOADED
from comity.node.runtime.messages import core as messages
from comity.node.runtime.spans import SpanContext, parse_traceparent
from comity.replica import (
    CAUSAL,
    EVENTUAL,
    LINEARIZABLE,
    NEVER,
    REASON_INVALID,
    REASON_OVERLOADED,
    SEQUENTIAL,
    SESSION,
    Answered,
    KeyedCore,
    KeyedProtocol,
    KeyOperation,
    Outcome,
    Record,
    Refused,
    Unknown,
    View,
)
from comity.replica.core import SharedBuffer
from comity.replica.upkeep import CollectingCore, SiblingCore
from comity.store.command import Command
from comity.store.command_table import keys_of, wrong_arity
from comity.store.commands.migration import EXPORT_KEY, IMPORT_PART
from comity.store.commands.siblings import SET_SIBLINGS
from comity.store.crdt.paged import PAGED
from comity.store.crdt.semantics import COPYING_COMMANDS, CopyPayload
from comity.store.leaderless import scan
from comity.store.leaderless.keyed_store import CLIENT, KeyedStore
from comity.store.leaderless.registers import padded_length
from comity.store.leaderless.semantics import KEY_TOO_LONG, Semantics
from comity.store.limits import FORMAT_1_REQUEST_BYTES
from comity.store.machine.access_tracker import used_keys

BATCH_BUDGET_DIVISOR = 32
"""The values and replies of one batch may take at most `NodeLimits.register_bytes` divided by this number,
unless the batch is a single command.
"""

SMALL_BATCH_DIVISOR = 8192
"""A batch smaller than `NodeLimits.register_bytes` divided by this number starts even if the batches in
progress have already reached that memory limit.
"""

CAPACITY_POLL_NS = 5_000_000
"""The polling interval for batches that wait for memory or WAL capacity, which other groups may free."""

COLLECTIONS_PER_WRITE = 2
"""While the collection of tombstones is behind, a write waits for this many, so that the backlog shrinks."""

MAX_WAL_TRACE_PARENTS, MAX_TRACE_PARENT_AGE_NS = 100, 1_000_000_000
"""The maximum number and age of the traced writes whose spans wait for the next WAL record."""

ORDERED_LEVELS = frozenset({SEQUENTIAL, CAUSAL, SESSION})
"""The consistency levels whose guarantees depend on the order of a session's operations on different keys."""

SINGLE_KEY_COMMANDS = {"mget": b"GET", "mset": b"SET"}
"""The single-key command that MGET and MSET are split into. Other multi-key commands keep their name when
split.
"""

REPLY_TOO_LARGE = "ERR the reply would exceed %d bytes: request fewer keys at a time"
READ_REPLY_DROPPED = (
    f"-TRYAGAIN too many large replies are pending on this node: {phrases.NOTHING_DONE}; request fewer "
    "keys at a time\r\n"
).encode()
REPLY_DROPPED = (
    b"-INDETERMINATE the command was executed, but its reply was dropped because too many large "
    b"replies are pending on this node\r\n"
)


class KeyedReplica(KeyedReplicaBase):
    """Connects this node's clients to the core and the store of one leaderless group."""

    validates_commands = True
    takes_direct_commands = True

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        jobs: StorageJobs,
        number: int,
        name: str,
        protocol: KeyedProtocol,
        core: KeyedCore,
        machine: KeyedStore,
        semantics: Semantics,
    ) -> None:
        super().__init__(context, number, name, protocol)
        self.clients = clients
        self.jobs = jobs
        self.core = core
        self.machine = machine
        self.semantics = semantics
        self.last_write = -context.now_ns  # Unlike that of an earlier replica of the group.
        self.last_key_count = 0
        """The last number that `count_keys` has returned."""
        self.bounds = self.context.bounds
        self.max_batch_output_bytes = self.bounds.register_bytes // BATCH_BUDGET_DIVISOR
        """The limit on the estimated size of the values and replies of one batch."""
        self.large_reply_threshold = self.max_batch_output_bytes
        """The size above which a reply counts towards the limit on buffered replies."""
        self.small_batch_bytes = self.bounds.register_bytes // SMALL_BATCH_DIVISOR
        """Batches up to this size may start even when the node's output budget is used up."""
        self.pending_requests: dict[int, KeyedRequest] = {}
        """The unanswered requests, oldest first."""
        self.internal_operations = 0
        """The number of operations in flight that the node started for its own purposes."""
        self.queued_operations = 0
        """The number of operations that wait for an earlier operation of the same request."""
        self.waiting_for_capacity: dict[int, KeyedRequest] = {}
        """The requests that wait to start, because those in progress have reached
        `NodeLimits.register_bytes`, the disk or clean-up is behind, or the node's clock has not been checked
        against its peers yet.
        """
        self.capacity_poll_ns = NEVER
        """The next time to check whether the requests that wait for memory or for the disk can start."""
        self.waiting_bytes = 0
        """The total size of the unanswered commands."""
        self.wal_trace_parents: deque[tuple[int, SpanContext]] = deque(maxlen=MAX_WAL_TRACE_PARENTS)
        """The (time added, span context) of each traced write that the next WAL record belongs to."""
        self.buffered_reply_bytes = 0
        """The total size of the large replies that wait for the rest of their request."""
        self.throttle = WriteThrottle()
        self._collecting_core = core if isinstance(core, CollectingCore) else None
        self.key_listings = Listings(self)
        self.reclaimer = ExpiryReclaimer(self)
        self.direct = DirectOperations(self)
        self.siblings = (
            SiblingOperations(self, core) if isinstance(core, SiblingCore) and core.keeps_siblings else None
        )
        self.cold = ColdKeys(context, machine.cache, self.deadlines)

    # -- commands

    def check_command(self, request: ClientRequest, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Validate a command and account for its size. Return `OVERLOADED` if it needs a new batch."""
        keys = keys_of(route.command, args)
        if request.validated and (
            len(request.validated) >= MAX_BATCH_COMMANDS
            or scan.LISTING_OR_COUNTING_COMMANDS & {route.name, request.info.name}
        ):
            return OVERLOADED
        if route.name not in scan.LISTING_OR_COUNTING_COMMANDS:
            error = self._unsupported_error(route, args, keys, request)
            if error is not None:
                return error
            makes = self._estimate_bytes(route, args, keys)
            if request.validated and request.output_bytes + makes > self.max_batch_output_bytes:
                return OVERLOADED
            request.output_bytes += makes
        request.validated.append((route, args, keys))
        return None

    def _unsupported_error(
        self, route: CommandInfo, args: list[bytes], keys: Sequence[bytes], request: ClientRequest
    ) -> bytes | None:
        """Return the error reply if this keyspace does not support the command, else None."""
        if route.name == "mset" and len(args) % 2 == 0:
            return wrong_arity(route.command)
        if self.siblings and args[0] == SET_SIBLINGS:
            return None
        error = self.semantics.size_limit_error(args, keys, self.has_key)
        if error and not (request.is_internal and self._may_import(error, args)):
            return error
        if "basic" in route.command.flags and len(args) <= 3:
            return None
        reason = self._rejection_reason(request.level, route.command, args)
        if reason is None:
            max_bytes = self.bounds.waiting_bytes
            if route.name == "mget" and len(keys) > 1 and self._estimate_bytes(route, args, keys) > max_bytes:
                return resp.error(REPLY_TOO_LARGE % max_bytes)
            return None
        name = "copying this value" if "internal" in route.command.flags else route.name.upper()
        place = f"keyspace '{self.keyspace_name}' ({self.protocol.name})"
        return resp.error(f"ERR {name} is not supported in {place}: {reason}")

    def _rejection_reason(self, level: str, command: Command, args: list[bytes]) -> str | None:
        return command_support.rejection(self.protocol, level, command, args)

    def has_key(self, key: bytes) -> bool:
        """Return whether the key exists on this replica."""
        cell = self.machine.get(CLIENT + key)
        return cell is not None and self._record_has_value(cell)

    def _may_import(self, error: bytes, args: list[bytes]) -> bool:
        """Return whether a migration or restore may import data that the current size limits reject with
        `error`.

        Cluster format version 1 allowed keys of any length and, in gossip keyspaces, strings as large as a
        request.
        """
        if error == KEY_TOO_LONG or (self.semantics.kind == "lattice" and args[0] == IMPORT_PART):
            return True
        string = self.semantics.kind == "lattice" and args[0] == b"SET"
        return string and len(args[2]) <= FORMAT_1_REQUEST_BYTES

    def _estimate_bytes(self, route: CommandInfo, args: list[bytes], keys: Sequence[bytes]) -> int:
        """Estimate the peak size of the values and replies that a command produces.

        The estimate includes the local size of each key, because a short command may rewrite or return the
        whole value.
        """
        size = padded_length(args)
        if self.cold.missing(keys):
            return size  # `_on_keys_loaded` corrects this.
        for key in keys:
            size += self.accessed_bytes(key, route, args)
        # Large keys are processed one after another. Only MGET keeps a large reply for each.
        return size if len(keys) == 1 or route.name == "mget" else min(size, self.bounds.register_bytes)

    def is_cold(self, key: bytes) -> bool:
        return bool(self.cold.missing([key]))

    def key_size(self, key: bytes) -> int:
        """Return the size of the key's value on this replica, or 0 if there is none."""
        cell = self.machine.get(CLIENT + key) or b""
        return len(cell) + self.semantics.paged_bytes(cell)

    def accessed_bytes(self, key: bytes, info: CommandInfo, args: list[bytes]) -> int:
        """Return how much of `key_size` a command may read or write."""
        cell = self.machine.get(CLIENT + key) or b""
        if cell[:1] != PAGED:
            return len(cell)
        return len(cell) + self.semantics.paged_bytes(cell, len(args) if "fast" in info.command.flags else 0)

    def submit(self, request: ClientRequest) -> None:
        """Start a batch of commands, or hold it until the node has capacity."""
        self.submitted_commands += request.count
        if request.is_own:
            self.own_commands += request.count
        if request.info.name in scan.LISTING_OR_COUNTING_COMMANDS:
            self.key_listings.begin(request)
            return
        request.begin(LOG, self.number)
        if self.context.has_slow_disk:
            self.cold.prepare(request, self._on_keys_loaded)
        else:
            self._accept(request)

    def _on_keys_loaded(self, request: ClientRequest, fetch: Fetch) -> None:
        """Apply the size limits of `check_command` again, now that the sizes of the keys are known."""
        sizes = list(accumulate(starmap(self._estimate_bytes, request.validated)))
        count = max(1, bisect_right(sizes, self.max_batch_output_bytes))
        if count < request.count and request.finish is None and not request.is_internal:
            self.clients.requeue_rest(request, request.commands[count:])
            request.commands, request.count = request.commands[:count], count
            del request.validated[count:]
        request.output_bytes = sizes[request.count - 1]
        if request.count == 1 and (error := self._unsupported_error(*request.validated[0], request)):
            fetch.release()
            self.clients.deliver([request], [error])
        else:
            self._accept(request, fetch)

    def _accept(self, request: ClientRequest, fetch: Fetch | None = None) -> None:
        if self.access_tracker is not None and request.finish is None:
            self.access_tracker.record_local(used_keys(request.commands))
        request.size = sum([sum(map(len, args)) for args in request.commands])
        self.waiting_bytes += request.size
        quorums = (request.session.read_quorum, request.session.write_quorum)
        owner = KeyedRequest(
            self.context.next_request_id(), request, quorums, [b""] * request.count, request.count
        )
        owner.fetch = fetch
        self.pending_requests[owner.number] = owner
        must_queue = self.waiting_for_capacity and self.limits_writes and _throttled_keys(request)
        if not must_queue and self._may_begin(request):
            self._start_request(owner)
        else:
            self.waiting_for_capacity[owner.number] = owner
        self.admission_epoch = STALE_EPOCH  # Any request may fill the queue, so make admission check again.
        self.context.dirty_groups[self.key] = None

    def accepts_all(self, info: CommandInfo, level: str, commands: list[list[bytes]]) -> bool:
        return not (self.context.has_slow_disk or self.siblings) and self.direct.accepts(info, commands)

    def has_room_for(self, count: int) -> bool:
        return (
            len(self.core_callbacks) + self.queued_operations + count <= self.bounds.commands_waiting
            and self.waiting_bytes + count * SINGLE_BYTES <= self.bounds.waiting_bytes
        )

    def submit_all(self, requests: list[ClientRequest]) -> None:
        self.direct.submit(requests)
        self.admission_epoch = STALE_EPOCH
        self.context.dirty_groups[self.key] = None

    def is_paced(self, kind: int, level: str) -> bool:
        """Pace all pipelines but those whose operations run one at a time anyway."""
        return not (level in ORDERED_LEVELS and self.semantics.kind == "register")

    def _may_begin(self, request: ClientRequest) -> bool:
        """Return whether a batch may start now. It waits while the batches in progress use too much memory or
        the node's clock is unchecked, and, if it writes, while the disk or clean-up is behind.
        """
        full = self.context.keyed_output_bytes >= self.bounds.register_bytes
        if (
            full and request.output_bytes + request.size > self.small_batch_bytes
        ) or self.context.clock_unchecked:
            return False
        if self.throttle.allowances and self._is_throttled(request):
            return False
        if self.jobs.disk_is_behind:
            return not any("write" in route.command.flags for route, _, _ in request.validated)
        pacer = self.jobs.pacer
        return not (pacer.is_active and _throttled_keys(request)) or pacer.try_admit(
            self, request.size, request.arrived_ns
        )

    @property
    def limits_writes(self) -> bool:
        """Whether writes must take turns, because clean-up or storage is behind."""
        return bool(self.throttle.allowances) or self.jobs.pacer.is_active

    def _is_throttled(self, request: ClientRequest) -> bool:
        return self.throttle.decide_to_hold_writes(self.context.now_ns) and _throttled_keys(request) > 0

    def _start_request(self, owner: KeyedRequest) -> None:
        run = owner.client_request
        owner.begun = True
        if self.throttle.allowances:
            self.throttle.on_written(_throttled_keys(run))
        self.context.keyed_output_bytes += run.output_bytes + run.size
        # CRDT operations run locally and so are in order anyway. Register operations could overtake each
        # other.
        is_local = self.semantics.kind != "register"
        owner.in_order |= not is_local and _orders_keys(run)
        for slot, (route, args, keys) in enumerate(run.validated):
            writes = "write" in route.command.flags
            if writes:
                run.session.written[self.number, self.keyspace_name, owner.quorums[1]] = run.arrived_ns
                if is_local and run.level == EVENTUAL and SESSION in self.guarantees.levels:
                    owner.level = SESSION  # The write may wait for its token, so later reads must too.
            if len(keys) == 1:
                self._start_or_queue_operation(KeyedSubRequest(owner, slot, keys[0], args, writes))
                continue
            owner.in_order = owner.in_order or run.output_bytes > self.max_batch_output_bytes
            gather = ReplyMerger(route.name, writes, [b""] * len(keys), len(keys))
            name = SINGLE_KEY_COMMANDS.get(route.name, args[0])
            for position, key in enumerate(keys):
                key_args = [name, key, args[2 + 2 * position]] if route.name == "mset" else [name, key]
                self._start_or_queue_operation(
                    KeyedSubRequest(owner, slot, key, key_args, writes, gather, position)
                )

    def is_writing(self) -> bool:
        owners = self.pending_requests.values()
        return any(part.may_create_key() for owner in owners for part in owner.in_flight.values())

    def count_keys(self, limit: int = scan.MAX_EXACT_COUNT) -> tuple[int | None, bool]:
        keys, is_exact = scan.count_visible_keys(self.machine.peek_with_pauses, self._record_has_value, limit)
        if keys is not None:
            self.last_key_count = keys
        return keys, is_exact

    def _record_has_value(self, cell: bytes) -> bool:
        value = self.core.client_value(cell)
        return value is not None and self.semantics.exists(value, self.context.wall_ms)

    def _start_or_queue_operation(self, part: KeyedSubRequest) -> None:
        """Start an operation, or queue it behind an earlier one of the same request that must
        finish first.
        """
        owner = part.batch
        if not owner.in_order and self.protocol.atomic and self.semantics.kind != "register":
            self._execute(part)
            return
        lane = owner.lanes.setdefault(b"" if owner.in_order else part.key, Lane(part, deque()))
        lane.waiting.append(part)
        self.queued_operations += 1
        self._advance(lane)

    def _advance(self, lane: Lane) -> None:
        """Start the next operations of a lane. An atomic protocol keeps consecutive writes, or consecutive
        reads, of one key in order itself, so they start together.
        """
        while lane.waiting:
            part, last = lane.waiting[0], lane.last_started
            if lane.running and not (
                self.protocol.atomic and (part.key, part.writes) == (last.key, last.writes)
            ):
                return
            lane.last_started = lane.waiting.popleft()
            lane.running += 1
            self.queued_operations -= 1
            self._execute(part)

    def _execute(self, part: KeyedSubRequest) -> None:
        owner = part.batch
        client = owner.client_request
        is_copy = (
            part.args[0] in COPYING_COMMANDS
            and self.semantics.kind == "lattice"
            and client.may_copy(part.key)
        )
        operation = KeyOperation(
            key=part.key,
            payload=CopyPayload(client.protocol, [part.args])
            if is_copy
            else self.semantics.payload(client.protocol, [part.args], part.key),
            writes=part.writes,
            level=owner.level or owner.client_request.level,
            token=owner.client_request.session.tokens.get(self.number) or self.min_read_token(),
            read_quorum=owner.quorums[0],
            write_quorum=owner.quorums[1],
        )
        if self.siblings:
            operation = self.siblings.prepare(part, operation)
        request = self.context.next_request_id()
        self.core_callbacks[request] = partial(self.on_outcome, request, part)
        owner.in_flight[request] = part
        if part.writes and part.may_create_key():
            self.last_write = request
        if owner.client_request.trace is not None:
            self._trace(part, owner.client_request.trace.context)
        self.core.execute(self.context.now_ns, request, operation)

    def _trace(self, part: KeyedSubRequest, parent: SpanContext) -> None:
        """Start a span for an operation. For a write, also ask each replica to trace its WAL write."""
        part.trace = self.context.tracer.begin("operation", parent, keyspace=self.name)
        if not part.writes:
            return
        mark = part.trace.context
        self.wal_trace_parents.append((self.context.now_ns, mark))
        encoded = messages.encode(messages.Traced(0, mark.traceparent()))
        for node in self.core.current.nodes:
            if node != self.context.node:
                self.context.send(node, self.number, messages.KIND_TRACED, encoded)

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Handle the trace context for the next WAL record, or a message about a key listing or a replica's
        clock.
        """
        if kind == messages.KIND_TRACED:
            found = parse_traceparent(messages.decode(messages.Traced, body).mark)
            if found is not None:
                self.wal_trace_parents.append((self.context.now_ns, found[0]))
        elif kind == messages.KIND_PAGE_REQUEST:
            self.key_listings.on_request(peer, messages.decode(messages.PageRequest, body))
        elif kind == messages.KIND_PAGE_REPLY:
            self.key_listings.on_reply(peer, messages.decode(messages.PageReply, body))
        elif kind == messages.KIND_CLOCK_REQUEST:
            self.reclaimer.on_clock_request(peer)
        elif kind == messages.KIND_CLOCK_REPLY:
            self.reclaimer.on_clock(peer, messages.decode(messages.ClockReply, body))
        else:
            return False
        return True

    def delays_message(self, peer: int, message: object, size: int, handle: Callable[[], object]) -> bool:
        keys_in = self.protocol.keys_in
        return keys_in is not None and self.cold.delays(peer, keys_in(message), size, handle)

    def on_link_up(self, peer: int) -> None:
        """Tell a reconnected peer, which may have missed it, that the keyspace uses TTLs."""
        self.reclaimer.on_link_up(peer)

    def apply_view(self, view: View) -> None:
        """Adopt a replica set that the metadata group has assigned. If it is new, scan for expired keys
        again, because responsibility for them may have changed.
        """
        if view.epoch > self.core.current.epoch:
            self.reclaimer.rescan()
        super().apply_view(view)

    def min_read_token(self) -> bytes:
        """Return one session token that covers all the data migrated into the group."""
        token = b""
        for each in self.min_read_tokens:
            token = self.join_tokens(token, each)
        return token

    def execute_internal(self, operation: KeyOperation, then: Callable[[Outcome], None]) -> int:
        """Run an operation on the node's own behalf, and return its request ID."""
        request = self.context.next_request_id()
        self.internal_operations += 1

        def answered(outcome: Outcome) -> None:
            self.internal_operations -= 1
            then(outcome)

        self.core_callbacks[request] = answered
        self.core.execute(self.context.now_ns, request, operation)
        self.context.dirty_groups[self.key] = None
        return request

    def catch_up(self, request: ClientRequest, then: Callable[[Outcome], None]) -> int:
        """Call `then` once this replica has caught up with the session token of the client that sent
        `request`, or has failed to. Return the ID of the internal read that waits for this.
        """
        tokens = request.session.tokens
        operation = KeyOperation(
            key=b"",
            payload=self.semantics.payload(2, [[b"EXISTS", b""]], b""),
            writes=False,
            level=request.level,
            token=tokens.get(self.number) or self.min_read_token(),
        )
        return self.execute_internal(operation, then)

    def abandon(self, request: int) -> None:
        """Stop waiting for an operation that `execute_internal` started, if it is still in flight."""
        if self.core_callbacks.pop(request, None) is not None:
            self.internal_operations -= 1
            self.core.abandon(self.context.now_ns, request)

    def error_of(self, outcome: Outcome) -> bytes:
        """Return the error reply for an operation that did not succeed."""
        return self._rejection_reply(outcome) if isinstance(outcome, Refused) else INDETERMINATE

    def older_siblings(self, cell: bytes) -> list[bytes]:
        """Return the values in a stored record that only COMITY.SIBLINGS shows."""
        return self.siblings.older_values(cell) if self.siblings else []

    def export_key(
        self,
        key: bytes,
        then: Callable[[Outcome], None],
        token: bytes = b"",
        quorum: int = 0,
        is_strict: bool = False,
        skipped_nodes: tuple[int, ...] = (),
    ) -> None:
        """Read a key at the strongest consistency level, and pass `then` the outcome: the commands that
        recreate the key in another group.
        """
        operation = KeyOperation(
            key=key,
            payload=self.semantics.payload(2, [[EXPORT_KEY, key]], key),
            writes=False,
            level=self.guarantees.levels[0],
            token=token or self.min_read_token(),
            read_quorum=quorum,
            is_strict=is_strict,
            skipped_nodes=skipped_nodes,
        )
        if self.siblings:
            then = partial(self.siblings.on_exported, key, then)
        self.execute_internal(operation, then)

    def on_outcome(self, request: int, part: KeyedSubRequest, outcome: Outcome) -> None:
        """Handle the core's answer to a client's operation."""
        owner = part.batch
        del owner.in_flight[request]
        if part.trace is not None:
            self.context.tracer.end(part.trace)
        if self.siblings:
            outcome = self.siblings.finish(part, outcome)
        if isinstance(outcome, Answered):
            self.deadlines.on_progress(owner.client_request.arrived_ns)
            if outcome.token:
                self.extend_session(owner.client_request.session, outcome.token)
            self._finish_operation(part, outcome.reply)
        elif isinstance(outcome, Refused):
            self._finish_operation(part, self._rejection_reply(outcome))
        elif isinstance(outcome, Unknown):
            self._finish_operation(part, self._unknown_reply(outcome))
        else:
            self._finish_operation(part, INDETERMINATE)

    def _unknown_reply(self, outcome: Unknown) -> bytes:
        """Return the error for an operation that may have taken effect."""
        return INDETERMINATE

    def extend_session(self, session: Session, token: bytes) -> None:
        """Make a connection's session token cover `token` too."""
        tokens = session.tokens
        before = tokens.get(self.number)
        if before != token:
            tokens[self.number] = self.core.join_tokens(before, token) if before else token

    def _rejection_reply(self, outcome: Refused, *, late: bool = False) -> bytes:
        """Return the error for a refused operation. `late` means that its request has timed out."""
        return NO_QUORUM if late else rejection_reply(outcome)

    def _finish_operation(self, part: KeyedSubRequest, answer: bytes) -> None:
        owner = part.batch
        place = b"" if owner.in_order else part.key
        if (lane := owner.lanes.get(place)) is not None:
            lane.running -= 1
            if lane.waiting:
                self._advance(lane)
                self.context.dirty_groups[self.key] = None
            elif not lane.running:
                del owner.lanes[place]
        self._record_reply(part, answer)

    def _record_reply(self, part: KeyedSubRequest, answer: bytes) -> None:
        owner = part.batch
        if len(answer) > self.large_reply_threshold:
            answer = self._buffer_large_reply(part, answer)
        gather = part.merger
        if gather is not None:
            gather.replies[part.key_position] = answer
            gather.missing_replies -= 1
            if gather.missing_replies:
                return
            answer = gather.reply()
        owner.replies[part.command_position] = answer
        owner.missing_replies -= 1
        if not owner.missing_replies:
            self._deliver(owner, owner.replies)

    def _buffer_large_reply(self, part: KeyedSubRequest, answer: bytes) -> bytes:
        """Account for a large reply and return it, or return an error if too many are buffered already.

        The size of a value that this replica lacks is not known before its reply arrives. A pipeline then
        ends early if it can.
        """
        owner, request = part.batch, part.batch.client_request
        if request.finish is None and not request.is_internal and self._should_stop(owner, len(answer)):
            self._postpone_from(owner, max(1, part.command_position))
        if part.command_position >= request.count - owner.postponed:
            return READ_REPLY_DROPPED  # It runs again, so no client sees this.
        max_bytes = self.bounds.waiting_bytes
        if len(answer) > max_bytes and not part.writes:
            return resp.error(REPLY_TOO_LARGE % max_bytes)
        if self.buffered_reply_bytes + len(answer) > max_bytes:
            return REPLY_DROPPED if part.writes else READ_REPLY_DROPPED
        owner.large_reply_bytes += len(answer)
        self.buffered_reply_bytes += len(answer)
        return answer

    def _should_stop(self, owner: KeyedRequest, reply_bytes: int) -> bool:
        """Return whether a pipeline should leave the remaining room to commands that cannot be postponed."""
        return self.buffered_reply_bytes + reply_bytes > self.bounds.waiting_bytes // 4

    def _postpone_from(self, owner: KeyedRequest, first: int) -> None:
        """Postpone the commands from position `first` on, but none up to one that may have had an effect."""
        request = owner.client_request
        for position in reversed(range(first, request.count - owner.postponed)):
            info = request.validated[position][0]
            if self._cancel(owner, position):
                owner.missing_replies -= 1
            elif self.siblings or not (info.kind == READ or "timed" in info.command.flags):
                return  # A read of siblings lets the session's next write replace them.
            owner.postponed += 1

    def _cancel(self, owner: KeyedRequest, position: int) -> bool:
        """Drop a command and return True, if no part of it has been executed."""
        keys = owner.client_request.validated[position][2]
        lanes = filter(None, map(owner.lanes.get, dict.fromkeys([b"", *keys])))
        found = [(lane, part) for lane in lanes for part in lane.waiting if part.command_position == position]
        if len(found) < len(keys):
            return False
        for lane, part in found:
            lane.waiting.remove(part)
        self.queued_operations -= len(found)
        return True

    def _deliver(self, owner: KeyedRequest, answers: list[bytes]) -> None:
        """Release a finished request's resources and deliver its replies."""
        run = owner.client_request
        del self.pending_requests[owner.number]
        if owner.fetch is not None:
            owner.fetch.release()
        self.waiting_bytes -= run.size
        self.buffered_reply_bytes -= owner.large_reply_bytes
        if owner.begun:
            self.context.keyed_output_bytes -= run.output_bytes + run.size
            if self.waiting_for_capacity:
                self.context.dirty_groups[self.key] = None
        if owner.postponed:
            run.count -= owner.postponed
            rest, run.commands = run.commands[run.count :], run.commands[: run.count]
            del run.validated[run.count :], answers[run.count :]
            self.clients.requeue_rest(run, rest)
        self._reply(owner, answers)

    def _reply(self, owner: KeyedRequest, answers: list[bytes]) -> None:
        self.clients.deliver([owner.client_request], answers)

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        return self.core.join_tokens(first, second) if first else second

    def oldest_ns(self) -> int:
        return (
            next(iter(self.pending_requests.values())).client_request.arrived_ns
            if self.pending_requests
            else NEVER
        )

    def rejection(self) -> bytes | None:
        """Reject commands while too many operations or bytes are pending."""
        many = len(self.core_callbacks) + self.queued_operations >= self.bounds.commands_waiting
        return OVERLOADED if many or self.waiting_bytes >= self.bounds.waiting_bytes else None

    # -- the event loop

    def send_pending(self, now_ns: int) -> None:
        """Advance key listings and expiry, and start the waiting requests for which there is capacity now."""
        if self.key_listings.walks:
            self.key_listings.on_timer()
        if self.reclaimer.deadline_ns <= now_ns:
            self.reclaimer.on_timer()
        if self._collecting_core is not None:
            if (collected := self._collecting_core.take_late_collections()) is None:
                self.throttle.on_caught_up("tombstones")
            else:
                self.throttle.on_behind(now_ns, "tombstones", collected / COLLECTIONS_PER_WRITE)
        self.capacity_poll_ns = NEVER
        while self.waiting_for_capacity:
            owner = next(iter(self.waiting_for_capacity.values()))
            if not self._may_begin(owner.client_request):
                if self._is_throttled(owner.client_request):  # Only clean-up that advances holds writes.
                    self.deadlines.on_progress(owner.client_request.arrived_ns)
                self.capacity_poll_ns = now_ns + CAPACITY_POLL_NS
                return
            del self.waiting_for_capacity[owner.number]
            self._start_request(owner)

    def drain_wal_records(self) -> Sequence[Record]:
        """Return this turn's changes to the store as one WAL record."""
        if self.reclaimer.indexes_writes or self.semantics.implementation.made_deadline:
            self.reclaimer.on_written(self.machine.puts)
        record = self.machine.record()
        if record is None:
            return ()
        while self.wal_trace_parents:
            since_ns, mark = self.wal_trace_parents.popleft()
            if self.context.now_ns - since_ns < MAX_TRACE_PARENT_AGE_NS:
                self.context.tracer.trace_wal_write(mark, self.name)
        self.jobs.on_applied(len(record[1]))
        return (Record(*record),)

    def apply(self, now_ns: int, limit: int) -> bool:
        """Deliver the replies to the direct commands that the core has just answered. There is no log."""
        if self.direct.answered:
            self.direct.deliver()
        return False

    def deadline_ns(self) -> int:
        deadline = min(self.core.deadline_ns, self.capacity_poll_ns, self.reclaimer.deadline_ns)
        if self.key_listings.walks:
            deadline = min(deadline, self.key_listings.deadline_ns)
        if self.pending_requests:
            deadline = min(
                deadline, self.deadlines.started_ns(self.oldest_ns()) + self.bounds.request_deadline_ns
            )
        return deadline

    def on_timer(self, now_ns: int) -> None:
        """Run the core's timer, and time out requests."""
        if self.core.deadline_ns <= now_ns:
            self.core.wake(now_ns)
        limit = self.deadlines.late_ns(self.bounds.request_deadline_ns)
        while self.oldest_ns() <= limit:
            self._time_out(next(iter(self.pending_requests.values())), now_ns)

    def give_up(self, request: ClientRequest) -> None:
        for owner in [each for each in self.pending_requests.values() if each.client_request is request]:
            self._time_out(owner, self.context.now_ns)
            self.context.wake(self.key)

    def _time_out(self, owner: KeyedRequest, now_ns: int) -> None:
        """Time out a request. Operations that never started are rejected. Those in flight are rejected if the
        core confirms that they had no effect, and are otherwise indeterminate.
        """
        if self.waiting_for_capacity.pop(owner.number, None) is not None:
            self._deliver(owner, [OVERLOADED] * owner.missing_replies)
            return
        behind = [part for lane in owner.lanes.values() for part in lane.waiting]
        in_flight, owner.in_flight, owner.lanes = owner.in_flight, {}, {}
        self.queued_operations -= len(behind)
        for request, part in in_flight.items():
            self.deadlines.on_timeout(affects_reads=not part.writes)
            del self.core_callbacks[request]
            outcome = self.core.abandon(now_ns, request)
            if isinstance(outcome, Refused):
                self._record_reply(part, self._rejection_reply(outcome, late=True))
            else:
                self._record_reply(part, self._unknown_reply(outcome))
        for part in behind:
            self._record_reply(part, NO_QUORUM)

    def requeue_unsent(self) -> None:
        """Requeue the requests that have not started, because their keys may have a new owner."""
        held, self.waiting_for_capacity = self.waiting_for_capacity, {}
        for owner in held.values():
            del self.pending_requests[owner.number]
            self.waiting_bytes -= owner.client_request.size
            if owner.fetch is not None:
                owner.fetch.release()
        self.clients.requeue([owner.client_request for owner in held.values()] + self.cold.take_requests())

    def fail_pending(self) -> None:
        self.clients.deliver_error(self.cold.take_requests(), NO_QUORUM)
        for owner in list(self.pending_requests.values()):
            self._time_out(owner, self.context.now_ns)
        self.key_listings.fail_all()

    # -- compaction

    def compact(self, now_ns: int) -> None:
        """Record that the storage engine has synced this group's flushed records, so that their WAL records
        are no longer needed. The core has no log to compact.
        """
        self.machine.synced()

    @property
    def expiry_index(self) -> SharedBuffer | None:
        return self.reclaimer.index

    def compaction_index(self) -> int:
        return self.machine.durable

    # -- introspection

    @property
    def can_migrate(self) -> bool:
        """Whether this node is in the group's current replica set. Any such replica may run a migration."""
        return self.context.node in self.core.current.nodes

    @property
    def idle(self) -> bool:
        """Whether no client request or key listing is in progress."""
        return not (self.pending_requests or self.key_listings.walks or self.cold.requests)

    @property
    def view(self) -> View | None:
        return self.core.current

    def health(self) -> str:
        return self.core.unready_reason()

    def write_health(self) -> str:
        return self.core.unwritable_reason(self.level)

    def digest(self) -> tuple[int, bytes]:
        """Return the number of the last WAL record and a digest of the clients' values on this replica."""
        return self.machine.applied, self.machine.digest(self._client_value)

    def _client_value(self, cell: bytes) -> bytes | None:
        value = self.core.client_value(cell)
        return None if value is None else self.semantics.comparable(value)

    def status(self) -> dict[str, Any]:
        view = self.core.current
        return {
            "protocol": self.protocol.name,
            **self.core.status(),
            "level": self.level,
            "epoch": view.epoch,
            "nodes": list(view.nodes),
            "settled": self.core.settled,
            "waiting_commands": len(self.core_callbacks) + self.queued_operations,
            "store": self.machine.stats(),
        }

    def check(self) -> None:
        self.core.check()
        assert self.queued_operations >= 0, "the count of queued operations is negative"
        size = kept = in_flight = 0
        for owner in self.pending_requests.values():
            size += owner.client_request.size
            kept += owner.large_reply_bytes
            in_flight += len(owner.in_flight)
        assert self.waiting_bytes == size, (
            f"waiting_bytes is {self.waiting_bytes}, which is not the total size of the pending requests"
        )
        assert self.buffered_reply_bytes == kept, (
            f"buffered_reply_bytes is {self.buffered_reply_bytes}, but the replies have {kept} bytes"
        )
        assert len(self.core_callbacks) - self.internal_operations == in_flight, (
            "the operations in flight do not match those of the pending requests"
        )


def _orders_keys(request: ClientRequest) -> bool:
    """Return whether a request's operations must take effect in order even if their keys differ.

    Migrations and evictions handle independent keys.
    """
    if request.level != LINEARIZABLE:
        return request.level in ORDERED_LEVELS
    return not (request.is_internal or request.finish is not None or request.is_unordered)


def _throttled_keys(request: ClientRequest) -> int:
    """Return the number of keys that a request writes, or 0 for the node's own requests, such as eviction."""
    if request.finish is not None or request.is_internal:
        return 0
    return sum(len(keys) for route, _, keys in request.validated if "write" in route.command.flags)


def rejection_reply(outcome: Refused) -> bytes:
    """Return the error reply for an operation that the core rejected."""
    if outcome.reason == REASON_INVALID:
        return resp.error(f"ERR {outcome.detail}")
    if outcome.reason == REASON_OVERLOADED:
        return resp.error(
            f"TRYAGAIN {outcome.detail or 'overloaded'}: {phrases.NOTHING_DONE}; try again later"
        )
    return resp.error(f"CLUSTERDOWN {outcome.detail or 'no quorum'}: {phrases.NOTHING_DONE}; try again later")
