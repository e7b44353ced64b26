"""Runs the scripts of one group speculatively, in batches, on an overlay above the local replica.

A script runs on one node only. Its read set, with versions, and its writes are replicated. If a key that it
read has changed by then, none of the writes is applied and the script runs again. Scripts that arrive while
others are in flight run as a batch, each seeing the writes of the earlier ones, so that many scripts on one
key still make progress. So do the scripts of one pipeline. A script that takes long runs again in slices
(`lua.long_scripts`), and one that keeps conflicting holds back its group's other writes (`lua.statuses`).

A conflict wastes a whole batch, so scripts first wait for the node's own blocking commands that are about to
pop from their keys. Their commit goes ahead of the plain writes that will share its log entry.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter

from comity.formats import resp
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.dispatch.blocking.clients import BlockedClients
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.runtime.errors import (
    HELD,
    MOVED,
    NO_QUORUM,
    NOT_CAUGHT_UP,
    OVERLOADED,
    TAKES_WORK,
)
from comity.node.runtime.request_memory import Use
from comity.node.txn.commit.one_group import ConflictSet, GroupCommitter
from comity.node.txn.execute.fetched import FetchedKeysExecutor
from comity.node.txn.execute.queue import SpeculationQueue, merge_overlapping
from comity.node.txn.execute.rotation import Rotations
from comity.node.txn.lua.cold_keys import UNCACHED, declared_keys, fetch_records, scout
from comity.node.txn.lua.databases import NEEDS_CATALOGUE, NEEDS_CURRENT_REPLICA, NEEDS_OTHER_DATABASE
from comity.node.txn.lua.long_scripts import LongScript
from comity.node.txn.lua.runner import ScriptCall, ScriptRunner
from comity.node.txn.lua.stopped_runs import begin_stop, needs_stop
from comity.node.txn.participants import script_rejection
from comity.node.txn.retries import is_starving, must_record_flushes
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Backlog, Transaction
from comity.node.txn.validate import read_only, read_sets
from comity.store.scripts.effects import encode_effects
from comity.store.scripts.lua import ScriptError
from comity.store.scripts.overlay import OUTGROWN, STALE, Overlay
from comity.units import MILLISECOND_NS

MAX_BATCH_WORK = 3_000_000
"""The work after which no further script joins a batch; see `LuaLimits.slice_work`."""
MAX_PIPELINING_NS = 150 * MILLISECOND_NS
"""The time after which no further pipelined script joins a batch, unless a round trip takes longer."""
HOLD_DELAY_NS = 20 * MILLISECOND_NS
"""How long a long script waits after it has asked for a hold, so that the writes in flight are applied."""
MAX_RECLAIM_NS = 500 * MILLISECOND_NS
"""How long it waits at a stopped time for expired data to be reclaimed, which would change what it reads."""
DIVERSIONS = (NEEDS_OTHER_DATABASE, NEEDS_CATALOGUE, NEEDS_CURRENT_REPLICA, TAKES_WORK)
"""The reasons for which a run is discarded, and `_divert` decides what follows."""

_conflicts = attrgetter("conflicts")


@dataclass(eq=False)
class ReplicaExecutor(Stage):
    """The queues of this node's scripts, and of its transactions that contain scripts, by group."""

    runner: ScriptRunner
    fetcher: FetchedKeysExecutor
    committer: GroupCommitter
    blocked_clients: BlockedClients
    _backlog: Backlog = field(default_factory=Backlog)
    _queues: dict[int, SpeculationQueue] = field(default_factory=dict)
    """The requests that are waiting or in flight, by group number."""
    dirty_groups: dict[int, None] = field(default_factory=dict)
    """The groups whose queues may have a runnable request, as an ordered set."""
    _used_overlay: Overlay | None = None
    """The overlay of the last batch."""
    _promising_retries: dict[int, int] = field(default_factory=dict)
    """By group, the number of conflicts after which the last retry has committed.

    Only such a retry takes its pipeline along, because any other is likely to be wasted. If none did, a write
    that follows each commit, such as a woken worker's pop, would waste the pipeline once for each script.
    """

    def __post_init__(self) -> None:
        self._statuses = self.runner.long_scripts.statuses
        self._statuses.watch(self._schedule)
        self._rotations = Rotations(self.context, self._schedule)
        self.context.memory.track(Use.COMMANDS, lambda: self._backlog.size_bytes)

    def begin(self, txn: Transaction, group: GroupHandle) -> bytes | None:
        """Queue a transaction for execution, or return an error if too many bytes are pending."""
        if self._backlog.size_bytes >= self.context.bounds.waiting_bytes:
            return OVERLOADED
        self._accept(txn, group)
        queue = self._queues.get(group.number) or self._queues.setdefault(group.number, SpeculationQueue())
        if queue.incoming or not (queue.in_flight and queue.defers(txn)):
            queue.incoming.append(txn)
            self._schedule(group.number)
        return None

    def _accept(self, txn: Transaction, group: GroupHandle) -> None:
        txn.request.executor = group
        self._backlog.add(txn)
        self.order.accept(txn, group.number)
        if txn.request.spent_ns:
            self.clients.parked.late.add(txn.request, partial(self._give_up, group.number, txn))

    def _give_up(self, number: int, txn: Transaction) -> None:
        """Answer a transaction at the deadline of an earlier wait. If it is queued, `tick` drops it."""
        queue = self._queues.get(number)
        if queue is not None and not txn.is_long:
            is_queued = txn in queue.incoming or txn in queue.deferred
            self.retries.give_up_on_replica(txn, may_commit=not is_queued)

    def _schedule(self, number: int) -> None:
        """Mark a group's queue for the next `tick`."""
        self.dirty_groups[number] = self.context.dirty_groups[number] = None

    def requeue_pending(self, number: int) -> None:
        """Requeue a group's requests that are not yet proposed, because its keys may have a new owner."""
        queue = self._queues.get(number)
        if queue is not None:
            txns = [*queue.deferred, *queue.incoming]
            queue.deferred.clear()
            queue.incoming.clear()
            self.retries.fail_all(txns, HELD)
            self.runner.long_scripts.interrupt(number, HELD)
            self._schedule(number)

    def tick_if_current(self) -> None:
        """Call `tick` before the groups send their batches, unless committed changes are not applied yet."""
        for number in self.dirty_groups:
            group = self.router.replicas.get(number)
            if group is None or group.committed_entries:
                return
        if not self.context.reconcile_due:
            self.tick()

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
            rejection = script_rejection(self, group) if isinstance(group, LocalReplica) else MOVED
            if queue.conflicted:
                conflicted, queue.conflicted = queue.conflicted, []
                if rejection is None and isinstance(group, LogReplicaBase):
                    self._answer_readers(group, queue, conflicted)
            waits, pop = rejection is None and self._statuses.must_wait(number), queue.pop_runnable
            if queue.long_request is not None and rejection is None:
                waits, pop = waits or is_starving(queue.long_request), queue.pop_beside_long_request
            if self.committer.replying_epoch == self.context.admission_epoch and queue.incoming and not waits:
                self._schedule(number)
                continue
            if self.blocked_clients.writes_in_flight and rejection is None and queue.incoming:
                self._yield_to_blocking_commands(group, queue)
            if queue.incoming and rejection is None and not self._statuses.holds_writes(number):
                assert isinstance(group, LogReplicaBase)
                self._rotations.hold_back(group, queue)
            while not waits and (txns := pop()):
                if rejection is not None:
                    self.retries.fail_all(txns, rejection)
                    continue
                if txns[0].request.arrived_ns < (timed_out_ns := group.deadlines.timed_out_ns):
                    # These have waited behind a request that timed out.
                    self.retries.fail_all(
                        [txn for txn in txns if txn.request.arrived_ns < timed_out_ns], NO_QUORUM
                    )
                if disconnected := [txn for txn in txns if txn.request.connection.closed]:
                    self.order.send_all(disconnected, [resp.OK] * len(disconnected))  # Only releases them.
                if txns := [txn for txn in txns if not txn.request.done]:
                    assert isinstance(group, LogReplicaBase)  # Any other group was rejected above.
                    self._speculate(group, queue, txns)
                    break
            if self._statuses.holds_writes(number) and not queue.has_starving_request:
                self._statuses.update(number, holds_writes=False)
            if not (queue.incoming or queue.in_flight or queue.long_request):
                del self._queues[number]

    def _answer_readers(
        self, group: LogReplicaBase, queue: SpeculationQueue, conflicted: list[ConflictSet]
    ) -> None:
        """Run the requests that conflicted without writing again, and answer those that still write nothing.

        They need no second validation. The first, a log entry or a ReadIndex round, began after they arrived,
        so the replica has now applied every write that was acknowledged before then. That holds only while
        the group still owns the keys, and no cross-shard transaction is undecided in it. Only a log entry has
        also brought the replica's time up to date.
        """
        version = self.context.catalogue_version
        if group.has_locks or group.closed_reason or group.installing_snapshot or queue.long_request:
            return
        if group.machine.frozen_version > version:
            return
        readers = {
            txn: each.is_logged
            for each in conflicted
            if (each.catalogue_version, each.swap_epoch) == (version, group.swap_epoch)
            for position, txn in each.items.items()
            if not (each.effects[position] or txn.watches or txn.is_long)
            and txn.request.connection.subscriber.tracking is None
        }
        answered: dict[Transaction, bytes] = {}
        overlay, max_work = None, self.runner.work + MAX_BATCH_WORK
        for txn in queue.incoming:
            if txn in readers and self.runner.work <= max_work:
                # No log entry will check the time of this run, so it must be the replica's own.
                overlay = overlay or Overlay(group.machine.context)
                _execute_on_overlay(group, txn, overlay)
                if (
                    overlay.effects
                    or overlay.abort_reason
                    or not (readers[txn] or read_only.can_validate_last_request(group, overlay))
                ):
                    overlay = None
                    txn.discard_run()
                else:
                    answered[txn] = txn.reply
        if answered:
            queue.incoming = deque([txn for txn in queue.incoming if txn not in answered])
            self.audit_runs(answered)
            self.order.send_all([*answered], [*answered.values()])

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
            if keys and self.blocked_clients.can_wait_for(waiter):
                pop = ConflictSet(footprint=keys)
                self.blocked_clients.wait_for(waiter, partial(self._on_popped, group.number, queue, pop))
                queue.on_proposed(pop)
                queue.has_yielded = True

    def _on_popped(self, number: int, queue: SpeculationQueue, pop: ConflictSet) -> None:
        queue.on_completed(pop)
        self._schedule(number)

    def _new_overlay(self, group: LogReplicaBase, used: Overlay | None = None) -> Overlay:
        """Return an overlay for a run that the log will validate."""
        overlay = self.committer.clock.new_overlay(group, used)
        # A stamp could recur in a group that can lose applied entries.
        overlay.record_listings(may_stamp=not group.guarantees.may_lose_writes)
        return overlay

    def _speculate(self, group: LogReplicaBase, queue: SpeculationQueue, txns: list[Transaction]) -> None:
        """Execute requests in order on one overlay above the replica's state, and propose their writes with
        the versions of the keys that they read.
        """
        queue.has_yielded &= bool(queue.deferred)
        if (txns[0].is_long or txns[0].conflicts) and self._start_alone(group, queue, txns):
            return
        if any(map(_conflicts, txns)) and any(is_starving(txn) for txn in txns):
            self._statuses.update(group.number, holds_writes=True)
        below = group.machine.context
        if below.highest_evicted_hash and below.missing_records(declared_keys(txns)):
            txns = [txn for txn in txns if not self._awaits_declared_keys(group, txn)]
            self._schedule(group.number)
        overlay = self._used_overlay = self._new_overlay(group, self._used_overlay)
        overlay.skips_uncached = True
        # Normally the batch is one log command. After a conflict, split it by keys, so that a retried request
        # cannot keep aborting unrelated ones.
        split = any(map(_conflicts, txns))
        combined, size, position = ConflictSet(), 0, 0
        by_key: dict[object, ConflictSet] = {None: combined}
        max_size, max_work = self.context.bounds.batch_bytes, self.runner.work + MAX_BATCH_WORK
        waiting = deque(txns)
        # The first scripts of all connections go first, so that one pipeline cannot fill the batch.
        pipelines: deque[Transaction] = deque()
        read_clock_ns = self.context.timeout_extension.read_clock_ns
        until_ns = read_clock_ns() + max((MAX_PIPELINING_NS, *self.context.round_trip_ns.values()))
        # An overlay that holds the writes of an aborted script is unusable.
        while not overlay.abort_reason and size <= max_size and self.runner.work <= max_work:
            if waiting:
                if waiting[0].is_long or (
                    waiting[0].watches and read_sets.watches_writes(waiting[0], overlay)
                ):
                    break
                txn = waiting.popleft()
            elif not pipelines or read_clock_ns() >= until_ns:
                break
            elif (following := self._take_pipelined(group, pipelines.pop())) is not None:
                txn = following
            else:
                continue
            if missed := below.rows.reader.attempt(partial(_execute_on_overlay, group, txn, overlay)):
                txn.discard_run()
                if txn.decide_to_scout(overlay):
                    missed += scout(group, txn)
                overlay.abort_reason = UNCACHED
            if overlay.abort_reason in (OUTGROWN, UNCACHED, *DIVERSIONS):
                if txn.is_pipelined:
                    self.retries.fail(txn, HELD)
                elif missed:
                    fetch_records(group, txn, missed, self._restarter(group, txn))
                elif overlay.abort_reason != OUTGROWN:
                    self._divert(group, txn, overlay.abort_reason)
                elif not self.retries.drops_pipeline(txn):
                    txn.accessed_keys = declared_keys([txn]) or txn.accessed_keys
                    txn.is_long, txn.footprint = True, frozenset()
                    waiting.appendleft(txn)
                break
            connection = txn.request.connection
            size += overlay.written_bytes + len(txn.reply) + txn.request.size * txn.is_pipelined
            footprint = {*overlay.touched_keys, *txn.footprint, connection.number}
            conflict_set = combined
            if split:  # A listing or a flush links all requests.
                links_all = overlay.listing_count or overlay.all_keys_deleted
                links = by_key if links_all else () if txn.conflicts or txn.is_pipelined else (None,)
                conflict_set = merge_overlapping(by_key, {*footprint, *links})
            conflict_set.add(position, txn, overlay.effects, footprint)
            position += 1
            if overlay.is_budget_spent:
                break
            if (
                connection.queue
                and txn.request.info.runs_script
                and (not txn.conflicts or txn.conflicts == self._promising_retries.get(group.number))
            ):
                pipelines.append(txn)
        if waiting:
            queue.incoming.extendleft(reversed(waiting))
            self._schedule(group.number)
        for conflict_set in dict.fromkeys([each for each in by_key.values() if each.items]):
            may_merge = len(conflict_set.items) == position > 1 and not overlay.abort_reason
            self._propose(group, queue, overlay, conflict_set, may_merge)

    def _start_alone(self, group: LogReplicaBase, queue: SpeculationQueue, txns: list[Transaction]) -> bool:
        """If the first request is long or must stop the time, start it, queue the rest, and return True."""
        first = txns[0]
        stops = queue.long_request is None and needs_stop(self.router, first, [group], first.conflicts)
        if first.is_long or stops:
            queue.incoming.extendleft(reversed(txns[1:]))
            self._start_long_script(group, queue, first, stops)
        return first.is_long or stops

    def _awaits_declared_keys(self, group: LogReplicaBase, txn: Transaction) -> bool:
        """Return whether a transaction's keys must come from a slow disk. If so, queue it again later."""
        if missed := group.machine.context.missing_records(declared_keys([txn])):
            fetch_records(group, txn, missed, self._restarter(group, txn))
        return bool(missed)

    def _restarter(self, group: GroupHandle, txn: Transaction) -> Callable[[], None]:
        """Return a function that puts a transaction back at the head of its queue."""
        catalogue_version = self.context.catalogue_version

        def again() -> None:
            if self.context.catalogue_version != catalogue_version:
                self.retries.fail(txn, HELD)  # Its keys may have a new owner.
            else:
                self._queues.setdefault(group.number, SpeculationQueue()).incoming.appendleft(txn)
                self._schedule(group.number)

        return again

    def _divert(self, group: GroupHandle, txn: Transaction, reason: bytes) -> None:
        """Run a transaction again on fetched keys, or here once this node has caught up with the metadata
        group or with the transaction's own group, as `reason` demands. After `TAKES_WORK` it does not run.
        """
        again = self._restarter(group, txn)

        def on_applied(replies: list[bytes]) -> None:
            if replies[0][:1] == b"-":
                self.retries.fail(txn, HELD if replies[0] == HELD else NOT_CAUGHT_UP)
            else:
                txn.is_replica_current = True
                again()

        if reason == TAKES_WORK:
            self.retries.fail(txn, reason)
        elif reason == NEEDS_CATALOGUE:
            self.retries.catch_up(txn, again)
        elif reason == NEEDS_CURRENT_REPLICA:
            # Unlike a linearizable read, an empty entry works in every replication mode.
            submit(group, [encode_effects([], [], 0)], on_applied)
        elif (ticket := txn.request.session.ticket) is not None:
            # Only the coordinator of a two-phase commit is sure to learn its outcome.
            ticket.spans_groups = True
            self.retries.fail(txn, MOVED)
        elif txn.request.connection.may_lock() or not self.retries.drops_pipeline(txn):
            database = self.router.database_of(group.number)
            keys = sorted([(database, key) for key in txn.footprint if isinstance(key, bytes)])
            self.retries.start_over(txn)
            self.fetcher.begin(txn, database, keys)

    def peek_call(self, group: GroupHandle, connection: Connection) -> tuple[CommandInfo, ScriptCall] | None:
        """Return a connection's next command if it is a valid script that can join a batch for `group`."""
        if (found := self.order.peek_script(connection)) is None:
            return None
        info, args = found
        if self.router.tables[connection.database].route_command(info, args) is not group:
            return None
        if self.runner.awaits_lease(args):
            return None
        try:
            return info, self.runner.parse_call(args)
        except ScriptError:
            return None

    def _take_pipelined(self, group: LogReplicaBase, before: Transaction) -> Transaction | None:
        """Dequeue the script that follows `before` on its connection, if it can join the same batch."""
        connection = before.request.connection
        found = self.peek_call(group, connection)
        if found is None or connection.outstanding >= self.context.bounds.batch_commands:
            return None
        txn = self.order.take_script(connection, found[0])
        txn.execute = partial(self.runner.evaluate, group, connection, found[1])
        self._accept(txn, group)
        return txn

    def _start_long_script(
        self, group: LogReplicaBase, queue: SpeculationQueue, txn: Transaction, stops: bool
    ) -> None:
        """Run a request in slices, while the replica keeps applying its log. `stops` stops its time."""
        number, start_ns, swap_epoch = group.number, self.context.now_ns, group.swap_epoch
        if is_starving(txn):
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
            if overlay is None:
                overlay = queue.long_overlay = self._new_overlay(group)
                overlay.end_slice = script.end_slice
                if stops:
                    overlay.now_ms = below.now_ms
            if overlay.underlying is not below or group.installing_snapshot:
                return STALE
            self.committer.expect_commit(overlay, len(overlay.effects), overlay.written_bytes)
            if below.index >= overlay.index:
                overlay.expect_changes()
            return STALE if overlay.abort_reason == STALE else b""

        def execute() -> None:
            if overlay is not None and not script.interruption:
                _execute_on_overlay(group, txn, overlay)
                script.end_slice()  # Encoding the writes takes a slice of its own.

        def on_finished(interruption: bytes) -> None:
            """Propose the script's writes, or else requeue, retry, reject or hand over the request."""
            queue.long_request = queue.long_overlay = None
            self._schedule(number)
            if interruption not in (b"", STALE):
                self.retries.fail(txn, interruption)
            elif interruption or overlay is None or overlay.abort_reason == STALE:
                queue.incoming.extendleft(self.retries.after_conflict([txn]))
            elif overlay.abort_reason in DIVERSIONS:
                self._divert(group, txn, overlay.abort_reason)
            else:
                conflict_set = ConflictSet(has_stopped_time=stops)
                footprint = {*overlay.touched_keys, txn.request.connection.number}
                conflict_set.add(0, txn, overlay.effects, footprint)
                self._propose(group, queue, overlay, conflict_set)
                return
            self._statuses.resume_clocks(txn)

        queue.long_request = txn
        script = LongScript(number, execute, on_finished, check, start_ns, txn.command)
        if stops:
            self._stop_time(group, txn, script)
        self.runner.long_scripts.start(script)

    def _stop_time(self, group: LogReplicaBase, txn: Transaction, script: LongScript) -> None:
        """Stop a group's time, and keep a script from starting until that has taken effect."""
        machine, until_ns = group.machine, self.context.now_ns + MAX_RECLAIM_NS

        def is_reclaimed() -> bool:
            return not machine.context.has_expired_data() or self.context.now_ns >= until_ns

        def on_stopped(is_current: bool) -> None:
            script.is_ready = is_reclaimed
            if not is_current:
                script.interruption = script.interruption or STALE

        script.is_ready = lambda: False
        begin_stop(self._statuses, txn, [group], on_stopped)

    def _propose(
        self,
        group: LogReplicaBase,
        queue: SpeculationQueue,
        overlay: Overlay,
        conflict_set: ConflictSet,
        may_merge: bool = False,
    ) -> None:
        """Pass a set of executed transactions to the commit stage (see `GroupCommitter.propose`), or only
        validate its reads if that is enough.
        """
        self.audit_runs(conflict_set.items.values())
        conflict_set.swap_epoch = group.swap_epoch
        conflict_set.catalogue_version = self.context.catalogue_version
        queue.on_proposed(conflict_set)
        reads, done = (
            read_sets.of_batch(overlay, conflict_set),
            partial(self._on_committed, group, conflict_set, self.context.now_ns),
        )
        # Keys that have left the cache since they were read are fetched again for a log entry.
        is_cold = self.context.has_slow_disk and group.machine.context.missing_records([*overlay.reads])
        if any(conflict_set.effects.values()) or is_cold or not read_only.can_validate(group, overlay, reads):
            self.committer.propose(group, overlay, conflict_set, reads, may_merge, done)
        else:
            finish = partial(self.committer.finish, group, conflict_set)
            read_only.validate(group, reads, lambda result: done(finish(result)))

    def _on_committed(
        self, group: LogReplicaBase, conflict_set: ConflictSet, began_ns: int, conflicted: list[Transaction]
    ) -> None:
        """Let the transactions that waited for a set run, behind those of the set that have to run again."""
        queue = self._queues[group.number]
        queue.on_completed(conflict_set)
        if conflict_set.has_stopped_time:
            self._statuses.resume_clocks(conflict_set.items[0])
        if any(conflict_set.effects.values()):
            self._rotations.on_own_commit(group, self.context.now_ns - began_ns)
        if conflicts := max(map(_conflicts, conflict_set.items.values())):
            if not conflicted:
                self._promising_retries[group.number] = conflicts
            elif self._promising_retries.get(group.number) == conflicts:
                del self._promising_retries[group.number]
        if conflicted:
            for txn in conflicted:
                txn.is_replica_current = True
            queue.incoming.extendleft(reversed(self.retries.after_conflict(conflicted)))
            queue.conflicted.append(conflict_set)
        if queue.incoming or conflicted or self._statuses.holds_writes(group.number):
            self._schedule(group.number)


def _execute_on_overlay(group: LogReplicaBase, txn: Transaction, overlay: Overlay) -> None:
    """Execute a request speculatively and store its reply. If a watched key has changed, skip the execution
    and store a null reply, as EXEC does.
    """
    overlay.begin_request()
    if txn.watches and not all(overlay.underlying.unchanged(*read) for _, read in txn.watches):
        # This is final, also if the batch has to run again.
        txn.watches, txn.execute = (), lambda _: resp.null_array(txn.request.connection.protocol)
    listing_count, overlay.is_caught_up = overlay.listing_count, txn.is_caught_up
    overlay.undos = txn.undos
    txn.audit_records = overlay.audit_records = []
    txn.reply = txn.execute(overlay)
    if overlay.underlying.has_indexes:
        overlay.count_indexing()
    if group.access_tracker is not None:
        group.access_tracker.record_local(sorted(overlay.touched_keys))
    if overlay.inspected_keys:
        overlay.touched_keys |= overlay.inspected_keys
        overlay.inspected_keys.clear()
    if overlay.listing_count > listing_count and overlay.listings is None and not txn.is_replica_current:
        overlay.abort_reason = overlay.abort_reason or NEEDS_CURRENT_REPLICA
    may_flush = overlay.script_flushes or txn.request.connection.recording
    if (may_flush and not overlay.abort_reason and must_record_flushes(txn, overlay)) or (
        overlay.script_flushed_all and not txn.is_caught_up
    ):
        overlay.abort_reason = overlay.abort_reason or NEEDS_CATALOGUE
    if overlay.abort_reason:
        txn.reply, overlay.effects = overlay.abort_reason, []
        txn.discard_run()
