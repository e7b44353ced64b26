"""Makes DBSIZE count each transaction across groups whole or not at all, without locking a key.

Every group is counted, and then asked again. A transaction that is in one count and missing from another had
the votes of all its groups by the end of the first round. So in the second round, the group that missed it
either names it as undecided, and is asked until it no longer does, or has applied it. The sum is kept unless
a transaction has changed a group's count since the first round.

Other writes never disturb a count. If such transactions keep doing so, writes are held back for a moment.
Groups whose mode or level rules out transactions are counted once, beforehand.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.forks import fork_of, pin
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.dispatch.local import Commands
from comity.node.dispatch.owned_key_count import PAGE_KEYS, OwnedKeyCount
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import read_from_groups, size_of
from comity.node.runtime.errors import MISROUTED, PARK_TIMEOUT
from comity.node.runtime.timers import TimerId
from comity.node.txn.lua.write_holds import WriteHolds
from comity.node.txn.participants import is_atomic_in
from comity.node.txn.reply.order import ReplyOrder
from comity.replica import NEVER
from comity.store.commands.key_counts import GroupCount, decode_count_reply, encode_count
from comity.store.state.txn_table import TxnId
from comity.units import MILLISECOND_NS

MIN_PAUSE_NS, MAX_PAUSE_NS = MILLISECOND_NS, 32 * MILLISECOND_NS
"""The pause between two rounds doubles within this range."""
PATIENCE = 9
"""After a hold, counts leave the groups to the writers for this many times as long as it has lasted."""

Counts = dict[int, GroupCount]
"""By group number."""


@dataclass(eq=False)
class _Run:
    """One DBSIZE in progress."""

    request: ClientRequest
    session: Session
    """Under COMITY.AT, the connection has its level only while the command is submitted."""
    groups: list[GroupHandle]
    atomic: list[GroupHandle]
    """Those of the `groups` that have to be validated."""
    has_leftovers: bool
    """Whether some store keys that they do not own, so that only an iteration can count."""
    other_keys: int = 0
    """The keys in the groups that are not `atomic`."""
    pause_ns: int = MIN_PAUSE_NS
    rivals: set[TxnId] | None = None
    """The transactions that were undecided when an earlier attempt failed."""


@dataclass(eq=False)
class KeyCountRouter(Commands):
    """The executor of a DBSIZE outside a transaction for which the plain sum of the groups could be wrong."""

    order: ReplyOrder
    owned: OwnedKeyCount
    holds: WriteHolds
    _paused: dict[_Run, tuple[int, Callable[[], None]]] = field(default_factory=dict)
    """The time of each run's next step, and that step."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.KEY_COUNTS, self._on_timer)
        self.holds.watch(self._hurry)

    def is_needed(self, connection: Connection) -> bool:
        """Return whether a connection's DBSIZE has to come here."""
        groups = self.router.tables[connection.database].listed_groups()
        return connection.proxied_group == NO_GROUP and (
            self.router.has_leftover_keys(groups) or bool(self._atomic(groups, connection.session))
        )

    def _atomic(self, groups: Sequence[GroupHandle], session: Session) -> list[GroupHandle]:
        found = [group for group in groups if is_atomic_in(self.router, group, session.level)]
        return found if len(found) > 1 else []

    def submit(self, request: ClientRequest) -> None:
        """Start to count."""
        self.order.begin_wait(request)
        groups, session = list(self._groups(request)), request.session.fork()
        atomic, has_leftovers = self._atomic(groups, session), self.router.has_leftover_keys(groups)
        run = _Run(request, session, groups, atomic, has_leftovers)
        if not atomic:
            self.owned.count(request, partial(self._end, run))
        else:
            self._count_others(run, [] if has_leftovers else [each for each in groups if each not in atomic])

    def _groups(self, request: ClientRequest) -> Sequence[GroupHandle]:
        return self.router.tables[request.connection.database].listed_groups()

    def _count_others(self, run: _Run, groups: list[GroupHandle]) -> None:
        if not groups:
            self._attempt(run)
            return
        fork = fork_of(run.request.connection, -self.context.next_request_id(), self.context.now_ns)
        fork.session, commands = run.session.fork(), [[b"DBSIZE"]]
        fork.enqueue(commands, size_of(commands))
        pin(fork, groups[0].key)

        def on_output() -> None:
            if not (replies := fork.take_output()):
                return
            fork.close_internal()
            if replies[0][:1] == b"-":
                self._end(run, replies[0])
            else:
                run.other_keys += int(replies[0][1:-2])
                self._count_others(run, groups[1:])

        fork.divert_output(on_output)
        self.clients.defer(fork)

    # -- attempts

    def _attempt(self, run: _Run) -> None:
        if self.router.has_leftover_keys(run.groups) != run.has_leftovers:
            self._dispatch_again(run)
            return

        def on_counted(first: Counts) -> None:
            stored = sum(each.keys for each in first.values())
            may_hold = not run.has_leftovers or stored <= PAGE_KEYS  # A long iteration would outlast a hold.

            def validate(reply: bytes) -> None:
                if reply[:1] == b"-":
                    self._end(run, reply)
                else:
                    self._read(run, partial(self._validate, run, first, reply, may_hold, None))

            if run.has_leftovers:
                self.owned.count(run.request, validate)
            else:
                validate(resp.integer(stored + run.other_keys))

        self._read(run, on_counted)

    def _validate(
        self,
        run: _Run,
        first: Counts,
        reply: bytes,
        may_hold: bool,
        awaited: set[TxnId] | None,
        later: Counts,
    ) -> None:
        """Send `reply` once the transactions that were undecided in the second round have changed nothing."""
        undecided = {name for each in later.values() for name in each.undecided}
        awaited = undecided if awaited is None else awaited & undecided
        if any(later[number].last_count_change > each.log_index for number, each in first.items()):
            # A hold is of no use while a transaction stays undecided, as it does without its coordinator.
            if run.rivals is None or run.rivals.isdisjoint(undecided):
                if may_hold and run.rivals is not None:
                    self.holds.request(run, list(first), PATIENCE)
                run.rivals = undecided
            self._pause(run, partial(self._attempt, run))
        elif awaited:
            again = partial(self._validate, run, first, reply, may_hold, awaited)
            self._pause(run, partial(self._read, run, again))
        else:
            self._end(run, reply)

    def _read(self, run: _Run, then: Callable[[Counts], None]) -> None:
        """Count the atomic groups. If that fails, end the run."""
        counts: Counts = {}

        def store(number: int, replies: list[bytes]) -> None:
            counts[number] = decode_count_reply(replies[0])

        def done(errors: list[bytes]) -> None:
            if errors:
                self._end(run, errors[0])
            else:
                then(counts)

        rejections = [self.admission.rejection(group, write=False) for group in run.atomic]
        if list(self._groups(run.request)) != run.groups:
            self._dispatch_again(run)
        elif rejection := next(filter(None, rejections), None):
            if rejection not in MISROUTED:
                self.clients.on_refused(run.request.connection, run.request.commands[0], rejection)
            self._end(run, rejection)
        else:
            command = encode_count(self.context.catalogue_version)
            reads = [(group, [command], partial(store, group.number)) for group in run.atomic]
            read_from_groups(reads, done, session=run.session)

    def _end(self, run: _Run, reply: bytes) -> None:
        if reply in MISROUTED:
            self._dispatch_again(run)
        else:
            self.holds.release(run)
            self.order.send_plain(run.request, [reply])

    def _dispatch_again(self, run: _Run) -> None:
        self.holds.release(run)
        self.clients.requeue_rest(run.request, run.request.commands, park=True)

    # -- pauses

    def _pause(self, run: _Run, then: Callable[[], None]) -> None:
        context, request = self.context, run.request
        if request.connection.closed or context.now_ns >= request.began_ns + context.request_timeout_ns:
            self._end(run, PARK_TIMEOUT)
            return
        context.lock_contended = True  # This node's coordinator then sends its outcomes at once.
        context.timers.invalidate(TimerId.TRANSACTIONS)
        self._paused[run] = context.now_ns + run.pause_ns, then
        self._timer.advance(context.now_ns + run.pause_ns)
        run.pause_ns = min(2 * run.pause_ns, MAX_PAUSE_NS)

    def _hurry(self) -> None:
        """Make use of a hold that has begun, whichever node has asked for it."""
        for run, (_, then) in list(self._paused.items()):
            run.pause_ns = MIN_PAUSE_NS
            self._paused[run] = self.context.now_ns + MIN_PAUSE_NS, then
            self._timer.advance(self.context.now_ns + MIN_PAUSE_NS)

    def _on_timer(self) -> None:
        for run in [run for run, (at_ns, _) in self._paused.items() if at_ns <= self.context.now_ns]:
            self._paused.pop(run)[1]()
        self._timer.set(min([at_ns for at_ns, _ in self._paused.values()], default=NEVER))
