"""Runs the `steps` of a command against the shards of its index, and waits or retries where it must.

Each shard is read like any key in it, at the client's consistency level and with its session token. The read
names the catalogue version that routed it, and a shard that has given up keys since then rejects it. So the
answers together have each key exactly once, even if this node has missed a migration. `instant` makes
them one snapshot.

A shard does not answer while prepared cross-shard transactions write keys of the index. Under a steady stream
of those it would never answer, so after a few generations of them a query has new ones held back. A cursor,
FT.INFO and a weak read stop waiting instead, and miss only transactions that were prepared after they began.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from comity.node.clients.connection import Connection
from comity.node.clients.pacing import SLICE_NS
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.dispatch.admission import unsupported_level_error
from comity.node.dispatch.catalogue_lease import CatalogueLease
from comity.node.dispatch.local import Commands
from comity.node.dispatch.scatter_gather import MAX_CONCURRENT_PARTS
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, size_of, submit
from comity.node.runtime.errors import HELD, INTERNAL_ERROR, MISROUTED, OVERLOADED, PARK_TIMEOUT
from comity.node.runtime.request_memory import Use
from comity.node.runtime.timers import TimerId
from comity.node.runtime.turn import Checkpoint, LongTask
from comity.node.search.instant import Instant
from comity.node.search.scope import Rejected, Scope, Scopes, Shard
from comity.node.search.steps import PAUSE, SLICE, Answer, Round, Steps
from comity.node.txn.lua.write_holds import WriteHolds
from comity.replica import EVENTUAL, LINEARIZABLE, NEVER
from comity.store.compat import replies
from comity.store.errors import CommandError
from comity.store.execution import ReadAbandoned
from comity.store.search.aggregation.batches import Batch
from comity.store.search.pages import Counts, Page, State
from comity.store.search.search_syntax import NO_TIMEOUT
from comity.store.search.snapshots import release_command
from comity.store.state.txn_table import TxnId
from comity.units import MILLISECOND_NS

MIN_PAUSE_NS, MAX_PAUSE_NS = MILLISECOND_NS, 32 * MILLISECOND_NS
"""The pause between two attempts doubles within this range."""
MAX_LOCK_GENERATIONS = 2
"""A read waits this many times for all the transactions that a shard has prepared."""
PARSED_BYTES_PER_BYTE, MAX_PARSED_BYTES = 64, 16 << 20
"""The estimated memory for parsing a long query."""
MAX_SLICES_PER_TURN = 4
"""The commands that may compute a `SLICE` between two runs of the timer, within `SLICE_NS`."""
TOO_LARGE = b"-ERR the results of all shards are too large: use a lower LIMIT, RETURN or NOCONTENT\r\n"
TIMED_OUT = (
    b"-ERR Timeout limit was reached; returning partial results is not supported, so raise TIMEOUT\r\n"
)
_QUERIES = "ft.search", "ft.aggregate", "ft.cursor"


@dataclass(eq=False, slots=True)
class Run:
    """One command in progress."""

    request: ClientRequest
    start: Callable[[Scope], Steps]
    on_end: Callable[[Run, bytes], None]
    """Receives the reply."""
    level: str
    """The client's consistency level. Under COMITY.AT, the connection has it only while the handler runs."""
    args: list[bytes]
    """The command, with the name of the index as its first argument."""
    cancel_ns: int = NEVER
    """The time at which the client's TIMEOUT ends the command, whatever it is waiting for."""
    give_up_ns: int = 0
    """The time from which the current round is no longer retried."""
    wake_ns: int = NEVER
    pause_ns: int = MIN_PAUSE_NS
    scope: Scope | None = None
    steps: Steps | None = None
    round: Round | None = None
    answers: dict[int, Answer] = field(default_factory=dict)
    """The final answers in this round, by group ID."""
    unasked: list[Shard] = field(default_factory=list)
    """The shards that the current attempt has yet to ask, last first."""
    sessions: dict[int, Connection] = field(default_factory=dict)
    """The connections of the commands in flight, by group ID."""
    awaited: dict[int, list[set[TxnId]]] = field(default_factory=dict)
    """By group ID, the generations of prepared transactions. All but the last have been decided."""
    version: int = 0
    """The catalogue version that has routed the current attempt."""
    buffered_bytes: int = 0
    has_written: bool = False
    """Whether a shard may have executed a write."""
    instant: Instant | None = None


@dataclass(eq=False)
class Runner(Commands):
    """The commands that are waiting for shards."""

    scopes: Scopes
    lease: CatalogueLease
    holds: WriteHolds
    _runs: dict[int, Run] = field(default_factory=dict)
    """By connection number."""
    _buffered_bytes: int = 0
    _parsing_ns: int = 0
    """The time that new commands have taken since the last run of the timer. From `SLICE_NS` on, they
    wait.
    """
    _slices: int = 0

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.SEARCHES, self._on_timer)
        self.context.memory.track(Use.TRANSIT, lambda: self._buffered_bytes)

    @property
    def search_count(self) -> int:
        """The number of searches and aggregations in progress."""
        return sum(run.request.info.name in _QUERIES for run in self._runs.values())

    def run(
        self,
        connection: Connection,
        args: list[bytes],
        start: Callable[[Scope], Steps],
        on_end: Callable[[Run, bytes], None] | None = None,
        timeout_ms: int = NO_TIMEOUT,
        index: bytes | None = None,
        *,
        at_one_instant: bool = False,
    ) -> None:
        """Execute the steps for `index`, or else for the one that the command names. Their reply or error
        goes to `on_end`, or else to the client. Steps that run `at_one_instant` may be started several times.
        """
        request = self.clients.reply_later(connection, args)
        named = args if index is None else [args[0], index, *args[2:]]
        run = Run(request, start, on_end or self.deliver, connection.session.level, named)
        run.give_up_ns = self.context.now_ns + self.context.request_timeout_ns
        if at_one_instant:
            run.instant = Instant(self.context, self.holds, start)
            run.start = run.instant.steps
        if timeout_ms != NO_TIMEOUT:
            run.cancel_ns = min(self.context.now_ns + timeout_ms * MILLISECOND_NS, NEVER)
            self._timer.advance(run.cancel_ns)
        self._runs[connection.number] = run
        connection.session.settle_retired_replica()
        connection.call_on_close(self._on_close)
        self._attempt(run)

    def deliver(self, run: Run, reply: bytes) -> None:
        """Send a reply to the client."""
        self.clients.deliver([run.request], [reply])

    # -- attempts

    def _attempt(self, run: Run) -> None:
        """Ask the shards that have not answered in this round, once the catalogue is recent enough."""
        run.wake_ns = NEVER
        if self._accepts_old_catalogue(run) or self.lease.check_and_renew():
            self._guarded(run, self._ask_all, run)
        else:
            self.lease.catch_up(partial(self._guarded, run, self._on_caught_up, run))

    def _accepts_old_catalogue(self, run: Run) -> bool:
        """Return whether a command is a weak read of an index that this node knows, which needs no quorum."""
        connection, args = run.request.connection, run.args
        if run.level == LINEARIZABLE or "write" in run.request.info.command.flags:
            return False
        groups = self.scopes.known_groups(connection.database, args[1])
        return bool(groups) and all((run.level or group.level) != LINEARIZABLE for group in groups)

    def _on_caught_up(self, run: Run, error: bytes | None) -> None:
        if error is not None:
            raise Rejected(error)
        self._ask_all(run)

    def _guarded(self, run: Run, step: Callable[..., None], *arguments: object) -> None:
        """Take a step of a command that has not ended yet, and turn an exception into a retry or a reply."""
        if self._runs.get(run.request.connection.number) is not run:
            return
        if self.context.now_ns >= run.cancel_ns:
            self._end(run, TIMED_OUT)
            return
        try:
            step(*arguments)
        except Rejected as rejected:
            if rejected.reply in MISROUTED:
                self._retry(run)
            else:
                self._end(run, rejected.reply)
        except CommandError as error:
            self._end(run, replies.error(error.text))
        except Exception as error:  # noqa: BLE001 - a bug must affect only the client that hit it
            self.context.report_internal_error(error, command=run.request.info.name)
            self._end(run, INTERNAL_ERROR)

    def _ask_all(self, run: Run) -> None:
        scope = self.scopes.find(run.request.connection, run.args)
        if scope != run.scope or run.round is None:
            if self._parsing_ns >= SLICE_NS:
                self._schedule(run, self.context.now_ns)
                return
            if run.instant is not None:
                groups = [self.router.serving_handle(shard.number) for shard in scope.shards]
                run.instant.is_linearizable = all(
                    (run.level or each.level) == LINEARIZABLE for each in groups
                )
            run.scope, run.steps = scope, run.start(scope)
            self._discard_answers(run)
            run.round = self._first_round(run.steps)
        if run.round is SLICE and not self._claim_slice(run):
            self._schedule(run, self.context.now_ns)
            return
        if run.round.work is not None:
            self._offload(run, run.round.work)
            return
        run.version = self.context.catalogue_version
        run.unasked = [shard for shard in reversed(run.round.shards) if shard.number not in run.answers]
        self._continue(run)

    def _first_round(self, steps: Steps) -> Round:
        read_clock_ns = self.context.timeout_extension.read_clock_ns
        started_ns = read_clock_ns()
        try:
            return next(steps)
        finally:
            self._parsing_ns += read_clock_ns() - started_ns

    def _offload(self, run: Run, work: Callable[[Callable[[], object]], None]) -> None:
        """Do the work of a round as a long task, and then continue."""
        client = run.request.connection

        def has_ended() -> bool:
            return self._runs.get(client.number) is not run

        def report(checkpoint: Checkpoint) -> None:
            checkpoint(0, 0)
            if has_ended():
                raise ReadAbandoned

        def compute(checkpoint: Checkpoint) -> None:
            with suppress(ReadAbandoned):
                work(partial(report, checkpoint))

        size = min(PARSED_BYTES_PER_BYTE * size_of([run.args]), MAX_PARSED_BYTES)
        task = LongTask(compute, client.client_id, size, has_ended)
        self.context.offload(task, partial(self._guarded, run, self._continue, run))

    def _claim_slice(self, run: Run) -> bool:
        """Return whether a command may compute a slice now. If so, it goes to the end of the line."""
        turn_ns = self.context.timeout_extension.read_clock_ns() - self.context.now_ns
        if self._slices >= (MAX_SLICES_PER_TURN if turn_ns < SLICE_NS else 1):
            return False
        self._slices += 1
        number = run.request.connection.number
        self._runs[number] = self._runs.pop(number)
        return True

    def _continue(self, run: Run) -> None:
        """Ask more shards. Once all have replied, start the next round or try the missing ones again."""
        assert run.round is not None
        assert run.steps is not None
        while run.unasked and len(run.sessions) < MAX_CONCURRENT_PARTS:
            self._ask(run, run.round, run.unasked.pop())
        if run.sessions:
            return
        if len(run.answers) < len(run.round.shards):
            self._retry(run)
            return
        answers = [run.answers[shard.number] for shard in run.round.shards]
        self._discard_answers(run)
        try:
            run.round = run.steps.send(answers)
        except StopIteration as finished:
            self._end(run, finished.value)
            return
        run.give_up_ns = self.context.now_ns + self.context.request_timeout_ns
        run.pause_ns = MIN_PAUSE_NS
        self._schedule(run, self.context.now_ns + (MAX_PAUSE_NS if run.round is PAUSE else 0))

    def _retry(self, run: Run) -> None:
        if self.context.now_ns >= run.give_up_ns:
            self._end(run, PARK_TIMEOUT)
        else:
            self._schedule(run, self.context.now_ns + run.pause_ns)
            run.pause_ns = min(2 * run.pause_ns, MAX_PAUSE_NS)

    def _schedule(self, run: Run, at_ns: int) -> None:
        run.wake_ns = at_ns
        self._timer.advance(at_ns)

    def _on_timer(self) -> None:
        self._timer.set(NEVER)
        self._parsing_ns = self._slices = 0
        for run in list(self._runs.values()):
            if min(run.wake_ns, run.cancel_ns) <= self.context.now_ns:
                self._guarded(run, self._attempt, run)
        for run in self._runs.values():
            self._timer.advance(min(run.wake_ns, run.cancel_ns))

    def _end(self, run: Run, reply: bytes) -> None:
        del self._runs[run.request.connection.number]
        self._discard_answers(run)
        for session in run.sessions.values():
            session.close_internal()  # This cancels a long read.
        if run.instant is not None:
            self.holds.release(run.instant)
            for number in sorted(run.instant.snapshot_groups):
                self._release_snapshot(run, self.router.serving_handle(number), run.instant.name)
        run.on_end(run, reply)

    def _release_snapshot(self, run: Run, group: GroupHandle, name: bytes) -> None:
        """Tell a group that a snapshot is no longer needed. If that fails, the snapshot expires."""
        if group.has_log and self.admission.rejection(group, write=False) is None:
            session = self._new_session(run, run.level or group.level)
            submit(group, [release_command(name)], lambda _: session.close_internal(), session)

    def _discard_answers(self, run: Run) -> None:
        self._buffered_bytes -= run.buffered_bytes
        run.answers, run.buffered_bytes = {}, 0

    def _on_close(self, connection: Connection) -> None:
        """Cancel a read. A write continues, so that it is not left half done."""
        run = self._runs.get(connection.number)
        if run is not None and "write" not in run.request.info.command.flags:
            self._end(run, PARK_TIMEOUT)

    # -- one shard

    def _ask(self, run: Run, asked: Round, shard: Shard) -> None:
        """Send a shard its command, unless it has to wait for the next attempt."""
        group = self.router.serving_handle(shard.number)
        level, generations = run.level or group.level, len(run.awaited.get(shard.number, ()))
        must_wait = asked.writes or (run.instant is not None and run.instant.is_linearizable)
        if not must_wait and (level == EVENTUAL or generations > MAX_LOCK_GENERATIONS):
            shard = shard._replace(ignores_locks=True)
        command = asked.command(shard, run.version)
        if run.version != self.context.catalogue_version or self._must_wait(group, asked, level):
            return
        session = self._new_session(run, level)
        run.sessions[shard.number] = session
        session.divert_output(partial(self._on_output, run, shard, session))
        run.has_written |= asked.writes
        # With a callback, a command that cannot run gets an error instead of going back to the dispatcher.
        if error := submit(group, [command], lambda found: found, session):
            raise Rejected(error)

    def _new_session(self, run: Run, level: str) -> Connection:
        client = run.request.connection
        shared = Session(level, tokens=client.session.tokens, written=client.session.written)
        return new_session(
            self.context,
            trace=run.request.trace,
            session=shared,
            is_subrequest=True,
            client_id=client.client_id,
        )

    def _must_wait(self, group: GroupHandle, asked: Round, level: str) -> bool:
        """Return whether a group is frozen. Raise `Rejected` if it rejects the command."""
        error = self.admission.rejection(group, asked.writes, removes=True)
        if error is None and level not in group.guarantees.levels:
            error = unsupported_level_error(group, level)
        if error is not None and error is not HELD:
            raise Rejected(error)
        return error is HELD

    def _on_output(self, run: Run, shard: Shard, session: Connection) -> None:
        if session.output:
            session.close_internal()
            self._guarded(run, self._gather, run, shard, session.output[0])

    def _gather(self, run: Run, shard: Shard, reply: bytes) -> None:
        assert run.round is not None
        del run.sessions[shard.number]
        if reply[:1] != b"-":
            answer = run.round.decode(reply)
            may_wait = run.round.awaits_indexing and self.context.now_ns + MAX_PAUSE_NS < run.give_up_ns
            if answer.state is State.UNKNOWN:
                self.scopes.activation.repeat(shard.number)
            elif isinstance(answer, Page | Counts | Batch) and answer.state is State.LOCKED:
                self._await(run, run.awaited.setdefault(shard.number, []), answer.transactions)
            elif answer.state in (State.READY, State.LOST) or not may_wait:
                self._buffer(run, len(reply))
                run.answers[shard.number] = answer
        elif reply not in MISROUTED:
            raise Rejected(reply)
        self._continue(run)

    def _await(self, run: Run, generations: list[set[TxnId]], prepared: list[TxnId]) -> None:
        if not generations or generations[-1].isdisjoint(prepared):
            generations.append(set(prepared))
            instant, scope = run.instant, run.scope
            if len(generations) > MAX_LOCK_GENERATIONS and instant and instant.is_linearizable and scope:
                if not instant.needs_snapshots:
                    run.scope = None  # The next attempt starts the steps anew.
                instant.hold_writes(scope)
                run.pause_ns = MIN_PAUSE_NS
        self.context.lock_contended = True
        self.context.timers.invalidate(TimerId.TRANSACTIONS)

    def _buffer(self, run: Run, size: int) -> None:
        limits = self.context.request_limits
        if size > limits.reply_room(run.buffered_bytes):
            raise Rejected(TOO_LARGE)
        if self._buffered_bytes + size > self.context.bounds.waiting_bytes + limits.extra_bytes:
            raise Rejected(OVERLOADED)
        run.buffered_bytes += size
        self._buffered_bytes += size
