"""Runs the scripts of one group speculatively, in batches, and commits their writes through its log.

A script runs on one node only, on an overlay (a private write buffer) above the replica's applied state. Its
read set, with versions, and its writes are replicated. If a key that it read has changed by then, none of the
writes is applied and the script runs again. Scripts that arrive while others are in flight run as a batch,
each seeing the writes of the earlier ones, so that many scripts on one key still make progress. So do the
scripts of one pipeline. A script that takes long runs again in slices (`long_scripts`), and one that keeps
conflicting holds back the other writes to its group (`script_statuses`).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from comity.formats import resp
from comity.formats.versions import WITH_MISSING_KEY_READS, WITH_VALIDATED_LISTINGS
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, REROUTED, ClientRequest, Connection
from comity.node.dispatch.blocking import BlockedClients
from comity.node.dispatch.local import Commands
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.cross_shard import PUBLISH_COMMANDS, CrossShardExecutor
from comity.node.txn.long_scripts import LongScript, LongScripts
from comity.node.txn.publisher import ScriptPublisher
from comity.node.txn.script_clock import ScriptClock
from comity.node.txn.script_databases import (
    NEEDS_CATALOGUE,
    NEEDS_CURRENT_REPLICA,
    NEEDS_OTHER_DATABASE,
)
from comity.node.txn.script_pipeline import peek_script, return_script, take_script
from comity.node.txn.script_runner import ScriptCall, ScriptRunner
from comity.node.txn.speculation import ConflictSet, SpeculationQueue, SpeculativeRequest, merge_overlapping
from comity.replica import LINEARIZABLE
from comity.store.scripts.effects import Read, encode_effects, ignoring_deletions, with_format_check
from comity.store.scripts.lua import (
    ScriptError,
)
from comity.store.scripts.net_writes import MIN_MERGED_COMMANDS, net_writes
from comity.store.scripts.overlay import OUTGROWN, STALE, Overlay

LEADERLESS_UNSUPPORTED = (
    b"-ERR keyspace '%b' is leaderless and does not support scripts: nothing was done; use a raft, "
    b"chain or primary-backup keyspace\r\n"
)
SCRIPT_CONTENTION_ERROR = (
    b"-TRYAGAIN the script kept conflicting with concurrent writes to its keys: nothing was done; "
    b"try again\r\n"
)
NOT_CAUGHT_UP = b"-TRYAGAIN this node could not get the current list of keys: nothing was done\r\n"
MAX_BATCH_WORK = 3_000_000
"""The work after which no further script joins a batch; see `LuaLimits.slice_work`."""
MIN_REPLIES_SENT_FIRST = 8
"""After this many replies, the next batch waits for the next turn. The replies and the commit index then
leave first, so that clients and followers work while that batch runs.
"""
ARGUMENTS_PER_WRITE = 3
"""The assumed number of arguments of a script's write, for estimating how long its commit takes."""
MIN_ATTEMPTS = 6
"""The number of attempts that a script gets even if the request deadline has passed."""
HOLD_DELAY_NS = 20 * MILLISECOND_NS
"""How long a long script waits after it has asked for a hold, so that the writes in flight are applied."""
CATCH_UP_REASONS = (NEEDS_CATALOGUE, NEEDS_CURRENT_REPLICA)


@dataclass(eq=False)
class ScriptCommitter(Commands):
    """The queues of this node's scripts, and of its transactions that contain scripts, by group."""

    runner: ScriptRunner
    cross_shard: CrossShardExecutor
    """Runs the scripts whose keys are in several groups."""
    publisher: ScriptPublisher
    long_scripts: LongScripts
    blocked_clients: BlockedClients
    _pending_bytes: int = 0
    """The total size of the unanswered requests, for backpressure."""
    _queues: dict[int, SpeculationQueue] = field(default_factory=dict)
    """The requests that are waiting or in flight, by group number."""
    dirty_groups: dict[int, None] = field(default_factory=dict)
    """The groups whose queues may have a runnable request, as an ordered set."""
    _replying_epoch: int = -1
    """The `admission_epoch` of the last turn that answered at least `MIN_REPLIES_SENT_FIRST` requests."""

    def __post_init__(self) -> None:
        self._clock = ScriptClock(self.context)
        self._statuses = self.long_scripts.statuses
        self._statuses.watch(self._schedule)

    def rejection(self, group: GroupHandle) -> bytes | None:
        """Return the error if the group cannot run scripts now, or None if it can."""
        rejection = self.admission.rejection_ignoring_scripts(group, write=True)
        if rejection is None and (errors := self.context.script_rejections.get(group.number)):
            rejection = (
                None if errors[1] is HELD else errors[1]
            )  # During a hold, scripts wait in their queue.
        return (
            rejection
            if rejection is not None or group.has_log
            else LEADERLESS_UNSUPPORTED % group.keyspace_name.encode()
        )

    def new_request(
        self, connection: Connection, group: GroupHandle, info: CommandInfo, size: int
    ) -> ClientRequest:
        """Return the request through which a script of `size` bytes is answered."""
        return ClientRequest(connection, group, info, LOG, LINEARIZABLE, [], self.context.now_ns, size)

    def submit(self, number: int, item: SpeculativeRequest, args: list[bytes]) -> None:
        """Queue a request for speculative execution, or reject it if too many bytes are pending."""
        connection = item.request.connection
        if self._pending_bytes >= self.context.bounds.waiting_bytes:
            self.clients.answer(connection, OVERLOADED)
            return
        self._pending_bytes += item.request.size
        connection.add_outstanding(LOG, number)
        connection.original_command = args  # Keeps later commands from being pipelined with this one.
        self._queues.setdefault(number, SpeculationQueue()).incoming.append(item)
        self._schedule(number)

    def _schedule(self, number: int) -> None:
        """Mark a group's queue for the next `tick`."""
        self.dirty_groups[number] = self.context.dirty_groups[number] = None

    def requeue_pending(self, number: int) -> None:
        """Requeue a group's requests that are not yet proposed, because its keys may have a new owner."""
        queue = self._queues.get(number)
        if queue is not None:
            items = [*queue.deferred, *queue.incoming]
            queue.deferred.clear()
            queue.incoming.clear()
            self._requeue(items)
            self.long_scripts.interrupt(number, HELD)
            self._schedule(number)

    def _requeue(self, items: list[SpeculativeRequest]) -> None:
        self._pending_bytes -= sum([item.request.size for item in items])
        for item in reversed(items):
            item.requeue()

    def tick(self) -> None:
        """For each group, speculatively execute one batch of queued scripts and transactions that share no
        key with those in flight, and propose their writes to the group's log.
        """
        dirty, self.dirty_groups = self.dirty_groups, {}
        for number in dirty:
            queue = self._queues.get(number)
            if queue is None:  # All its requests were rejected in the meantime.
                continue
            group = self.router.serving_handle(number)
            rejection = self.rejection(group) if isinstance(group, LocalReplica) else MOVED
            if queue.conflicted:
                conflicted, queue.conflicted = queue.conflicted, []
                if rejection is None and isinstance(group, LogReplicaBase):
                    self._answer_readers(group, queue, conflicted)
            waits = rejection is None and (queue.long_request is not None or self._statuses.must_wait(number))
            if self._replying_epoch == self.context.admission_epoch and queue.incoming and not waits:
                self._schedule(number)
                continue
            if self.blocked_clients.writes_in_flight and rejection is None and queue.incoming:
                self._yield_to_blocking_commands(group, queue)
            while not waits and (items := queue.pop_runnable()):
                if rejection is HELD:
                    self._requeue(items)
                    continue
                if rejection is not None:
                    self._answer(items, [rejection] * len(items))
                    continue
                disconnected = [item for item in items if item.request.connection.closed]
                # Only releases them: the clients have disconnected.
                self._answer(disconnected, [resp.OK] * len(disconnected))
                if live := [item for item in items if not item.request.connection.closed]:
                    assert isinstance(group, LogReplicaBase)  # Any other group was rejected above.
                    self._speculate(group, queue, live)
                    break
            if self._statuses.holds_writes(number) and not queue.has_starving_request:
                self._statuses.update(number, holds_writes=False)
            if not (queue.incoming or queue.in_flight or queue.long_request):
                del self._queues[number]

    def _answer_readers(
        self, group: LogReplicaBase, queue: SpeculationQueue, conflicted: list[ConflictSet]
    ) -> None:
        """Run the requests that conflicted without writing again, and answer those that still write nothing.

        They need no second log entry. The rejected one was logged after they arrived, so the replica has now
        applied every write that was acknowledged before then, as after a ReadIndex round. That holds only
        while the group still owns the keys, and no cross-shard transaction is undecided in it.
        """
        version = self.context.catalogue_version
        if group.has_locks or group.closed_reason or group.installing_snapshot or queue.long_request:
            return
        if group.machine.frozen_version > version:
            return
        readers = {
            item
            for each in conflicted
            if (each.catalogue_version, each.swap_epoch) == (version, group.swap_epoch)
            for position, item in each.items.items()
            if not (each.effects[position] or item.watches or item.is_long)
            and item.request.connection.tracking is None
        }
        answered: dict[SpeculativeRequest, bytes] = {}
        overlay, max_work = None, self.runner.work + MAX_BATCH_WORK
        for item in queue.incoming:
            if item in readers and self.runner.work <= max_work:
                # No log entry will check the time of this run, so it must be the replica's own.
                overlay = overlay or Overlay(group.machine.context)
                _execute_on_overlay(item, overlay)
                if overlay.effects or overlay.abort_reason:
                    overlay = None
                else:
                    answered[item] = item.reply
        if answered:
            queue.incoming = deque([item for item in queue.incoming if item not in answered])
            self._answer([*answered], [*answered.values()])

    def _yield_to_blocking_commands(self, group: GroupHandle, queue: SpeculationQueue) -> None:
        """Make scripts wait for the blocking commands in flight that are about to pop from their keys.

        A job queue's script wakes a worker, whose pop then precedes the next batch in the log. If that batch
        ran now, it would read the key before the pop, and all of its work would be discarded.
        """
        if queue.has_yielded or not isinstance(group, LogReplicaBase):
            return
        cell = group.machine.context.cell
        for waiter in self.blocked_clients.writes_in_flight.values():
            keys: set[object] = {key for number, key in waiter.keys if number == group.number and cell(key)}
            if keys and waiter.on_attempt_answered is None:
                pop = ConflictSet(footprint=keys)
                waiter.on_attempt_answered = partial(self._on_popped, group.number, queue, pop)
                queue.on_proposed(pop)
                queue.has_yielded = True

    def _on_popped(self, number: int, queue: SpeculationQueue, pop: ConflictSet) -> None:
        queue.on_completed(pop)
        self._schedule(number)

    def _new_overlay(self, group: LogReplicaBase) -> Overlay:
        """Return an overlay for a run that the log will validate."""
        overlay = self._clock.new_overlay(group)
        if (overlay.format if overlay.has_fixed_format else self.context.format) >= WITH_VALIDATED_LISTINGS:
            overlay.listings = {}
        return overlay

    def _speculate(
        self, group: LogReplicaBase, queue: SpeculationQueue, items: list[SpeculativeRequest]
    ) -> None:
        """Execute requests in order on one overlay above the replica's state, and propose their writes with
        the versions of the keys that they read.
        """
        queue.has_yielded &= bool(queue.deferred)
        if items[0].is_long:
            queue.incoming.extendleft(reversed(items[1:]))
            self._start_long_script(group, queue, items[0])
            return
        if any(item.is_starving for item in items):
            self._statuses.update(group.number, holds_writes=True)
        below = group.machine.context
        below.prefetch(
            [element for item in items for element in item.footprint if isinstance(element, bytes)]
        )
        overlay = self._new_overlay(group)
        # Normally the batch is one log command. After a conflict, split it by keys, so that a retried request
        # cannot keep aborting unrelated ones.
        split = any(item.conflicts for item in items)
        combined, size, position = ConflictSet(), 0, 0
        by_key: dict[object, ConflictSet] = {None: combined}
        max_size, max_work = self.context.bounds.batch_bytes, self.runner.work + MAX_BATCH_WORK
        waiting = deque(items)
        # The first scripts of all connections go first, so that one pipeline cannot fill the batch.
        pipelines: deque[SpeculativeRequest] = deque()
        # An overlay that holds the writes of an aborted script is unusable.
        while not overlay.abort_reason and size <= max_size and self.runner.work <= max_work:
            if waiting:
                if waiting[0].is_long or (waiting[0].watches and waiting[0].watches_writes_of(overlay)):
                    break
                item = waiting.popleft()
            elif not pipelines:
                break
            elif (following := self._take_pipelined(group, pipelines.pop())) is not None:
                item = following
            else:
                continue
            _execute_on_overlay(item, overlay)
            if overlay.abort_reason in (OUTGROWN, NEEDS_OTHER_DATABASE, *CATCH_UP_REASONS):
                if item.is_pipelined:
                    self._requeue([item])
                elif overlay.abort_reason == NEEDS_OTHER_DATABASE:
                    self._run_across_databases(group, item)
                elif overlay.abort_reason in CATCH_UP_REASONS:
                    self._catch_up_and_retry(group, item, overlay.abort_reason)
                else:
                    item.is_long, item.footprint = True, frozenset()
                    waiting.appendleft(item)
                break
            connection = item.request.connection
            size += overlay.written_bytes + len(item.reply) + item.request.size * item.is_pipelined
            footprint = {*overlay.touched_keys, *item.footprint, connection.number}
            conflict_set = combined
            if split:  # A listing or a flush links all requests.
                links_all = overlay.listing_count or overlay.all_keys_deleted
                links = by_key if links_all else () if item.conflicts else (None,)
                conflict_set = merge_overlapping(by_key, {*footprint, *links})
            conflict_set.add(position, item, overlay.effects, footprint)
            position += 1
            if overlay.is_budget_spent:
                break
            # A retry stays small, because its repetition is the likeliest to be wasted.
            if connection.queue and item.request.info.runs_script and not item.conflicts:
                pipelines.append(item)
        if waiting:
            queue.incoming.extendleft(reversed(waiting))
            self._schedule(group.number)
        may_merge = position > 1 and not (split or overlay.abort_reason or self._has_keyspace_notifications())
        for conflict_set in {
            id(conflict_set): conflict_set for conflict_set in by_key.values() if conflict_set.items
        }.values():
            self._propose(group, queue, overlay, conflict_set, may_merge)

    def _has_keyspace_notifications(self) -> bool:
        return bool(self.context.settings.text("notify-keyspace-events"))

    def _run_across_databases(self, group: GroupHandle, item: SpeculativeRequest) -> None:
        """Pass a request to the cross-shard executor, because its script needs another database."""
        request, database = item.request, self.router.database_of(group.number)
        self._pending_bytes -= request.size
        request.connection.outstanding -= 1  # The other executor counts the command as outstanding again.
        keys = sorted([(database, key) for key in item.footprint if isinstance(key, bytes)])
        watches = [(database, watch) for watch in item.watches]
        self.cross_shard.begin(
            request.connection, request.info, keys, item.execute, item.requeue, watches, database
        )

    def _catch_up_and_retry(self, group: GroupHandle, item: SpeculativeRequest, reason: bytes) -> None:
        """Queue a request again once this node has caught up with the metadata group, or with the request's
        own group, as `reason` demands.
        """
        catalogue_version = self.context.catalogue_version

        def done(error: bytes | None) -> None:
            if error is not None and error is not HELD:
                self._answer([item], [error])
            elif error is HELD or self.context.catalogue_version != catalogue_version:
                self._requeue([item])  # Its keys may have a new owner.
            else:
                item.is_caught_up |= reason == NEEDS_CATALOGUE
                item.is_replica_current |= reason == NEEDS_CURRENT_REPLICA
                self._queues.setdefault(group.number, SpeculationQueue()).incoming.appendleft(item)
                self._schedule(group.number)

        def on_applied(replies: list[bytes]) -> None:
            error = HELD if replies[0] == HELD else NOT_CAUGHT_UP
            done(error if replies[0][:1] == b"-" else None)

        if reason == NEEDS_CATALOGUE:
            self.cross_shard.lease.catch_up(done)
        else:  # Unlike a linearizable read, an empty entry works in every replication mode.
            submit(group, [encode_effects([], [], 0)], on_applied)

    def peek_call(
        self, group: GroupHandle, connection: Connection
    ) -> tuple[CommandInfo, list[bytes], ScriptCall] | None:
        """Return a connection's next command if it is a valid script that can join a batch for `group`."""
        info = peek_script(self.admission, connection)
        if info is None:
            return None
        args = connection.queue[0]
        if self.router.tables[connection.database].route_command(info, args) is not group:
            return None
        if self.runner.awaits_lease(args):
            return None
        try:
            return info, args, self.runner.parse_call(args)
        except ScriptError:
            return None

    def _take_pipelined(self, group: LogReplicaBase, before: SpeculativeRequest) -> SpeculativeRequest | None:
        """Dequeue the script that follows `before` on its connection, if it can join the same batch."""
        connection = before.request.connection
        found = self.peek_call(group, connection)
        if found is None or connection.outstanding >= self.context.bounds.batch_commands:
            return None
        info, args, script_call = found
        size = sum(map(len, args))
        take_script(connection, info, size)
        connection.outstanding += 1
        self._pending_bytes += size
        return SpeculativeRequest(
            self.new_request(connection, group, info, size),
            partial(self.runner.evaluate, group, connection, script_call),
            frozenset(),  # It runs at once, and the keys that it accesses are recorded then.
            partial(return_script, connection, info, size, args),
            is_pipelined=True,
        )

    def _start_long_script(
        self, group: LogReplicaBase, queue: SpeculationQueue, item: SpeculativeRequest
    ) -> None:
        """Run a request in slices, while the replica keeps applying its log."""
        number, start_ns, swap_epoch = group.number, self.context.now_ns, group.swap_epoch
        if item.is_starving:
            self._statuses.update(number, holds_writes=True)
            start_ns += HOLD_DELAY_NS
        overlay: Overlay | None = None

        def check() -> bytes:
            """Return why the script must be interrupted (`HELD` or `STALE`), or b"" if it may continue."""
            nonlocal overlay
            below = group.machine.context
            if self.router.serving_handle(number) is not group or group.closed_reason:
                return HELD
            if group.swap_epoch != swap_epoch:
                return HELD
            overlay = overlay or self._new_overlay(group)
            if overlay.underlying is not below or group.installing_snapshot:
                return STALE
            self._expect_commit(overlay, len(overlay.effects), overlay.written_bytes)
            if below.index >= overlay.index:
                overlay.expect_changes()
            return STALE if overlay.abort_reason == STALE else b""

        def execute() -> None:
            if overlay is not None and not script.interruption:
                _execute_on_overlay(item, overlay)
                script.end_slice()  # Encoding the writes takes a slice of its own.

        def on_finished(interruption: bytes) -> None:
            """Propose the script's writes, or else requeue, retry, reject or hand over the request."""
            queue.long_request = None
            self._schedule(number)
            if interruption == HELD:
                self._requeue([item])
            elif interruption not in (b"", STALE):
                self._answer([item], [interruption])
            elif interruption or overlay is None or overlay.abort_reason == STALE:
                self._retry(queue, [item])
            elif overlay.abort_reason == NEEDS_OTHER_DATABASE:
                self._run_across_databases(group, item)
            elif overlay.abort_reason in CATCH_UP_REASONS:
                self._catch_up_and_retry(group, item, overlay.abort_reason)
            else:
                conflict_set = ConflictSet()
                footprint = {*overlay.touched_keys, item.request.connection.number}
                conflict_set.add(0, item, overlay.effects, footprint)
                self._propose(group, queue, overlay, conflict_set)

        queue.long_request = item
        command = item.request.connection.original_command or ()
        script = LongScript(number, execute, on_finished, check, start_ns, command)
        self.long_scripts.start(script)

    def _propose(
        self,
        group: LogReplicaBase,
        queue: SpeculationQueue,
        overlay: Overlay,
        conflict_set: ConflictSet,
        may_merge: bool = False,
    ) -> None:
        """Submit the reads and writes of a set of executed requests to the log. `may_merge` requires that the
        set contains every write made on the overlay.
        """
        conflict_set.swap_epoch = group.swap_epoch
        conflict_set.catalogue_version = self.context.catalogue_version
        queue.on_proposed(conflict_set)
        data = [*chain.from_iterable(map(conflict_set.effects.__getitem__, sorted(conflict_set.effects)))]
        if overlay.has_publications:
            conflict_set.publications = [words for words in data if words[0].upper() in PUBLISH_COMMANDS]
            data = [words for words in data if words[0].upper() not in PUBLISH_COMMANDS]
        if may_merge and len(data) >= MIN_MERGED_COMMANDS:
            data = net_writes(data, overlay.drafts)
        reads = self._read_set(overlay, conflict_set)
        command = encode_effects(
            with_format_check(reads, overlay.format) if data else reads, data, overlay.now_ms
        )
        self._expect_commit(overlay, len(data), len(command[2]))
        submit(group, [command], partial(self._on_applied, group, self.context.wall_ms, conflict_set))

    def _expect_commit(self, overlay: Overlay, write_count: int, size: int) -> None:
        """Extend the cluster's timeouts if replicas will take long to apply an overlay's writes."""
        self.context.timeout_extension.expect_request(
            ARGUMENTS_PER_WRITE * write_count + len(overlay.reads), size
        )

    def _read_set(self, overlay: Overlay, conflict_set: ConflictSet) -> list[Read]:
        """Return the keys, with versions, that a set of requests has watched or read. The requests' writes
        are applied only if none of these keys has changed.
        """
        watches = [watch for item in conflict_set.items.values() for watch in item.watches]
        reads = [overlay.reads[key] for key in sorted(overlay.reads.keys() & conflict_set.footprint)]
        if overlay.format >= WITH_MISSING_KEY_READS:
            reads = [*map(ignoring_deletions, reads)]
        return [*watches, *reads, *(overlay.listings or ())]

    def _on_applied(
        self, group: LogReplicaBase, proposed_ms: int, conflict_set: ConflictSet, results: list[bytes]
    ) -> None:
        """Handle the log's result for a set of speculatively executed requests: reply to their clients,
        requeue them if their keys are migrating, or execute them again if a key that they read has changed.
        """
        number = group.number
        if results[0][:1] != b"-":
            self._clock.on_applied(group, proposed_ms)
        queue = self._queues[number]
        queue.on_completed(conflict_set)
        items = [conflict_set.items[position] for position in sorted(conflict_set.items)]
        if len(items) > 1:  # The writes cannot be attributed to single clients; see `Tracking.noloop`.
            for item in items:
                item.request.mode = READ
        swapped = self.router.serving_handle(number).swap_epoch != conflict_set.swap_epoch
        if results[0] == HELD or (swapped and results[0][:1] not in b"+-"):
            self._requeue(items)
        elif results[0][:1] == b"-":
            self._answer(items, results * len(items))
        elif results[0] == resp.OK:
            group.record_write([item.request for item in items])
            self._answer(items, [item.reply for item in items])
            if len(items) >= MIN_REPLIES_SENT_FIRST:
                self._replying_epoch = self.context.admission_epoch
                # The notice's timer cannot fire while the next batch runs. Followers would then apply this
                # batch just when the leader waits for them to store the next one.
                group.hasten_commit_notice()
            for words in conflict_set.publications:
                self.publisher.publish(words)
        else:
            for item in items:
                item.is_replica_current = True
            self._retry(queue, items)
            queue.conflicted.append(conflict_set)
        self._schedule(number)

    def _retry(self, queue: SpeculationQueue, items: list[SpeculativeRequest]) -> None:
        """Queue requests again after a conflict, and reject those that have run out of both attempts and
        time. Pipelined scripts go back to their connection's queue instead.
        """
        self._requeue([item for item in items if item.is_pipelined])
        late = self.context.now_ns - self.context.request_timeout_ns
        for item in reversed([item for item in items if not item.is_pipelined]):
            item.conflicts, item.footprint = item.conflicts + 1, frozenset()  # It may access undeclared keys.
            if item.conflicts >= MIN_ATTEMPTS and item.request.arrived_ns <= late:
                self._answer([item], [SCRIPT_CONTENTION_ERROR])
            else:
                queue.incoming.appendleft(item)

    def _answer(self, items: list[SpeculativeRequest], results: list[bytes]) -> None:
        self._pending_bytes -= sum([item.request.size for item in items])
        for item, reply in zip(items, results, strict=True):
            reroute_if_moved(item.request.connection, reply)
        self.clients.deliver([item.request for item in items], results)


def reroute_if_moved(connection: Connection, reply: bytes) -> None:
    """If a proxied script is rejected as misrouted, reject those behind it too, for the sender to retry."""
    if reply is MOVED and connection.proxied_group != NO_GROUP:
        connection.proxied_group = REROUTED


def _execute_on_overlay(item: SpeculativeRequest, overlay: Overlay) -> None:
    """Execute a request speculatively and store its reply. If a watched key has changed, skip the execution
    and store a null reply, as EXEC does.
    """
    overlay.begin_request()
    if item.watches and not all(overlay.underlying.unchanged(*watch) for watch in item.watches):
        # This is final, also if the batch has to run again.
        item.watches, item.execute = (), lambda _: resp.null_array(item.request.connection.protocol)
    listing_count, overlay.is_caught_up = overlay.listing_count, item.is_caught_up
    item.reply = item.execute(overlay)
    if overlay.listing_count > listing_count and overlay.listings is None and not item.is_replica_current:
        overlay.abort_reason = overlay.abort_reason or NEEDS_CURRENT_REPLICA
    if overlay.script_flushed_all and not item.is_caught_up:
        overlay.abort_reason = overlay.abort_reason or NEEDS_CATALOGUE
    if overlay.abort_reason:
        item.reply, overlay.effects = overlay.abort_reason, []
