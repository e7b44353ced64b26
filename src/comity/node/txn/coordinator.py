"""The two-phase commit coordinator for transactions whose keys are in several groups.

A node coordinates the transactions of its own clients, and recovers those that other coordinators left
undecided in groups that it leads. The protocol is in `comity.protocols.two_phase`. Each group executes its
part on an overlay when it votes, returns the replies with its vote, and keeps the keys locked until it learns
the outcome.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_ENTRY_FORMATS, WITH_TRANSACTIONS
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.connection import NO_EXECUTOR, NOBODY, CommandGroup, Connection
from comity.node.dispatch.local import Commands
from comity.node.dispatch.removals import only_remove
from comity.node.groups.base import MAX_BATCH_COMMANDS, GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import HELD, INDETERMINATE, OVERLOADED
from comity.node.runtime.spans import ActiveSpan
from comity.node.runtime.timers import TimerId
from comity.node.txn.model import Txn, TxnBatch, TxnParticipant
from comity.node.txn.wait_queue import QueuedTxn, TxnWaitQueue
from comity.protocols.two_phase import CommitProtocol, Decided, Name, Request, Step
from comity.replica import LINEARIZABLE, NEVER
from comity.store.commands import migration, two_phase
from comity.store.commands.once_parts import encode_part
from comity.store.receipts import digest_of
from comity.store.scripts.effects import Read
from comity.store.txn_table import TxnTable

LEFT_MS = 300
"""How long a prepared transaction may stay undecided before the group's leader starts to recover it."""
KEPT_MS = 30_000
"""How long a group may store an outcome before its leader resends the outcome to all participants."""
TELL_NS = MILLISECOND_NS
"""How long an outcome may be delayed so that it can be sent with the next transaction's prepare request."""
LOOK_NS = 100 * MILLISECOND_NS
"""The interval between checks for transactions that have passed the request deadline."""
AGAIN_NS = MILLISECOND_NS
MOST_AGAIN_NS = 32 * MILLISECOND_NS
"""The upper bound of the randomized backoff before a conflicting transaction is retried."""

CHARTERED = (
    b"-CROSSSLOT keyspace '%b' (%b) does not support transactions with other keyspaces: nothing was "
    b"done; send its commands separately\r\n"
)
LOSES = (
    b"-ERR keyspace '%b' (%b) can lose acknowledged writes, so it can be in no transaction with "
    b"other keyspaces or shards: nothing was done; send its commands separately\r\n"
)
NO_LOG = (
    b"-ERR keyspace '%b' (%b) is leaderless, so it can be in no transaction with other keyspaces or "
    b"shards: nothing was done; use a raft, chain or primary-backup keyspace\r\n"
)
CONTENDED = (
    b"-TRYAGAIN the transaction kept conflicting with other transactions: nothing was done; try "
    b"again later\r\n"
)

OBJECTIONS = frozenset(
    {two_phase.CHANGED, two_phase.LOCKED, migration.MOVED, two_phase.REFUSED, two_phase.FORGOTTEN}
)
"""The replies with which a participant votes to abort, apart from client errors."""


@dataclass(eq=False)
class TxnCoordinator(Commands):
    """A node's two-phase commit coordinator: queues, batches, commits and retries transactions."""

    gone: Callable[[int], bool]
    """Returns True if the group with this number once existed and has been deleted."""
    waits: bool = False
    """True if `tick` must run in the next event-loop turn."""
    _ready: list[Txn] = field(default_factory=list)
    """Transactions that have left the wait queue and can be prepared."""
    _works: dict[Name, TxnBatch] = field(default_factory=dict)
    _telling: dict[Name, TxnBatch] = field(default_factory=dict)
    """The batches that still hold locks in at least one participant."""
    _outcomes: list[Request] = field(default_factory=list)
    """Outcomes that the clients already know, buffered to be sent to the participants."""
    _held_bytes: int = 0
    """The total size of the commands of all unanswered transactions, for backpressure."""
    _tell_ns: int = NEVER
    _look_ns: int = NEVER

    def __post_init__(self) -> None:
        self.core = CommitProtocol(self.context.node, self.context.incarnation)
        self._turns = TxnWaitQueue(self._ledgers)
        self.context.timers.register_computed(TimerId.TRANSACTIONS, self.wake, self._deadline_ns)

    def _ledgers(self) -> list[TxnTable]:
        """Return the lock tables of the local replicas that currently have locked keys."""
        replicas = self.directory.replicas.values()
        return [served.machine.context.txns for served in replicas if served.has_log and served.has_locks]

    # -- client requests

    def refusal(
        self, served: Iterable[GroupHandle], growing: Iterable[GroupHandle] = (), removes: bool = False
    ) -> bytes | None:
        """Return the error if these groups cannot join one transaction now, or None if they can.

        The groups in `growing` would gain data, so their memory limits apply. `removes` means that the
        transaction only removes data.
        """
        for each in growing:
            if (overfull := each.oom_rejection()) is not None:
                return overfull
        for each in served:
            if (refusal := self.admission.refusal(each, write=True, removes=removes)) is not None:
                return refusal
            name = each.keyspace_name.encode(), each.protocol.name.encode()
            if not each.has_log:
                return NO_LOG % name
            if each in self.directory.chartered.values():
                return CHARTERED % name
            if each.guarantees.may_lose_writes:
                return LOSES % name
        return None

    @property
    def possible(self) -> bool:
        """Whether the cluster format version supports cross-shard transactions."""
        return self.context.format >= WITH_TRANSACTIONS

    def execute(
        self,
        connection: Connection,
        route: CommandInfo,
        commands: Sequence[tuple[GroupHandle, list[bytes]] | bytes],
        watches: Sequence[tuple[GroupHandle, Read]],
        join: Callable[[list[bytes]], bytes],
        back: Callable[[], None],
        adds: bool,
        begin: Callable[[Txn], None] | None = None,
        once: bytes = b"",
    ) -> bytes | None:
        """Start an atomic transaction across groups. Return an error, or None if the reply comes later.

        Each element of `commands` is a command with its group, or a reply that is already known. `adds` says
        whether any command adds data. `begin` replaces `self.begin`, for example for read-only transactions.
        A non-empty `once` is the request ID that makes retries idempotent.
        """
        groups: dict[int, GroupHandle] = {}
        parts: dict[int, TxnParticipant] = {}
        replies: list[bytes] = []
        size = 0
        for place, each in enumerate(commands):
            if isinstance(each, bytes):
                replies.append(each)
                continue
            replies.append(b"")
            served, args = each
            number = served.number
            if number not in groups:
                groups[number], parts[number] = served, TxnParticipant()
            part = parts[number]
            part.commands.append(args)
            part.places.append(place)
            size += sum(map(len, args))
        for served, watch in watches:
            groups[served.number] = served
            parts.setdefault(served.number, TxnParticipant()).watches.append(watch)
        removes = bool(self.admission.disk.troubles) and all(
            only_remove(part.commands) for part in parts.values()
        )
        refusal = self.refusal(groups.values(), groups.values() if adds else (), removes)
        if refusal is not None:
            if refusal is not HELD:
                return refusal
            connection.outstanding += 1
            back()
            return None
        if self._held_bytes + size > self.context.bounds.waiting_bytes:
            return OVERLOADED
        if once:
            self._name_parts(parts.values(), commands, once)
        run = CommandGroup(connection, NO_EXECUTOR, route, LOG, LINEARIZABLE, [], self.context.now_ns, size)
        run.finish = partial(self._finished, run)
        self._held_bytes += size
        connection.begin(LOG, NOBODY)
        alone = bool(once or watches)
        (begin or self.begin)(
            Txn(run, dict(sorted(parts.items())), replies, join, back, self.context.version, alone=alone)
        )
        return None

    def _name_parts(
        self,
        parts: Iterable[TxnParticipant],
        commands: Sequence[tuple[GroupHandle, list[bytes]] | bytes],
        once: bytes,
    ) -> None:
        """Prefix each part with what identifies it when the transaction is retried."""
        # Replies that the node already knows, such as that of TIME, may differ between attempts.
        logged = [
            None if isinstance(each, bytes) else [each[1][0].upper(), *each[1][1:]] for each in commands
        ]
        digest = digest_of(logged) if self.context.format >= WITH_ENTRY_FORMATS else None
        for part in parts:
            identity = [] if digest is None else [encode_part(digest, part.places)]
            part.commands.insert(0, [two_phase.ONCE, once, *identity])

    def _finished(self, run: CommandGroup, replies: list[bytes]) -> list[bytes]:
        """Release the bytes charged for a transaction that has been answered or requeued."""
        self._held_bytes -= run.size
        return replies

    def begin(self, work: Txn, not_before_ns: int = 0, *, again: bool = False) -> None:
        """Queue a transaction to be prepared once its keys are free. `again` marks a retry after a
        conflict.
        """
        for part in work.parts.values():
            part.answered = False  # What an attempt before was answered does not count for this one.
        keys = [key for part in work.parts.values() for key in part.look()]
        if work.turn:
            self._turns.exchange(work.turn, keys)
            self._ready.append(work)
        else:
            see_again = again and work.again is not None
            begin = partial(self._see_again, work, keys) if see_again else partial(self._ready.append, work)
            refuse = partial(self.clients.deliver, [work.run], [CONTENDED])
            turn = QueuedTxn(keys, work.run.arrived_ns, begin, refuse, not_before_ns, work.company())
            self._turns.wait(turn)
        self._stir()

    def _stir(self) -> None:
        self.waits = True
        self.context.timers.invalidate(TimerId.TRANSACTIONS)
        if self._look_ns == NEVER:
            self._look_ns = self.context.now_ns + LOOK_NS

    @staticmethod
    def _see_again(work: Txn, keys: Collection[bytes]) -> None:
        """Re-execute a speculative transaction, because the keys that it read may have changed."""
        assert work.again is not None
        work.again(keys)

    def end_turn(self, keys: Collection[bytes]) -> None:
        """Release the reservation of keys whose transaction will not be prepared after all."""
        self._turns.end(keys)
        self._stir()

    def _vote(self) -> None:
        """Start the prepare phase for all ready transactions.

        Transactions with the same batch key are combined, and the participants see them as one transaction.
        """
        together: dict[Hashable, list[Txn]] = {}
        for work in self._ready:
            together.setdefault(work.company() or id(work), []).append(work)
        self._ready.clear()
        for works in together.values():
            parts = works[0].parts
            keys = {number: [key for work in works for key in work.parts[number].locks] for number in parts}
            # A retry prepares its groups one by one in a global order, so that two retries cannot abort each
            # other.
            name = self.core.begin(list(parts), in_turn=works[0].tries > 0)
            joint = self._works[name] = self._telling[name] = TxnBatch(works, keys)
            traces = [trace for work in works if (trace := work.run.trace) is not None]
            if traces:
                marks = [trace.mark for trace in traces]
                self.context.spans.note("lock wait", marks[0], works[0].run.arrived_ns)
                joint.trace = self.context.spans.join("transaction", marks, groups=len(parts))

    # -- two-phase commit

    def consider(self) -> None:
        """Start ready transactions, answer decided ones, and send the protocol's requests in batches."""
        core, turns = self.core, self._turns
        self.context.timers.invalidate(TimerId.TRANSACTIONS)
        while self.waits:
            self.waits = self.context.unlocked = False
            for turn in turns.next(self.context.now_ns):
                turn.begin()
            if self._ready:
                self._vote()
            decided, core.decided = core.decided, []
            for each in decided:
                self._decided(each)
            requests, core.requests = core.requests, []
            if not turns.waiting:
                # No transaction waits for these keys, so the outcomes can be sent with the next prepare
                # request.
                self._outcomes += [request for request in requests if request.step is Step.DECIDE]
                requests = [request for request in requests if request.step is not Step.DECIDE]
            if turns.waiting or any(request.step is Step.PREPARE for request in requests):
                requests = self._take_outcomes() + requests
            elif self._outcomes:
                self._tell_ns = min(self._tell_ns, self.context.now_ns + TELL_NS)
            if requests:
                self._send(requests)

    def _take_outcomes(self) -> list[Request]:
        outcomes, self._outcomes = self._outcomes, []
        self._tell_ns = NEVER
        return outcomes

    def _send(self, requests: Sequence[Request]) -> None:
        """Send protocol requests, in as few batches per participant as the size limits allow."""
        asked: dict[tuple[int, int], list[Request]] = {}
        for request in requests:
            joint = self._telling.get(request.name)
            protocol = 2 if joint is None else joint.works[0].run.connection.protocol
            asked.setdefault((request.participant, protocol), []).append(request)
        for (participant, protocol), some in asked.items():
            served = self.directory.serving(participant)
            if served is self.directory.unknown and self.gone(participant):
                self._let_be(some)
                continue
            part: deque[Request] = deque()
            commands: list[list[bytes]] = []
            room = self.context.bounds.frame_bytes
            for request in some:
                command = self._command(request)
                size = sum(map(len, command))
                if commands and (size > room or len(commands) == MAX_BATCH_COMMANDS):
                    self._ask(served, protocol, part, commands)
                    part, commands, room = deque(), [], self.context.bounds.frame_bytes
                part.append(request)
                commands.append(command)
                room -= size
            self._ask(served, protocol, part, commands)

    def _let_be(self, requests: Sequence[Request]) -> None:
        """Answer requests on behalf of a deleted group: vote no, and acknowledge outcomes.

        A group is deleted only when none of its votes can still be needed, so it has not prepared any
        transaction that is still undecided.
        """
        for name, participant, step in [(each.name, each.participant, each.step) for each in requests]:
            if step in (Step.PREPARE, Step.ASK):
                self.core.on_vote(name, participant, yes=False)
            else:
                self.core.on_ack(self.context.now_ns, name, participant, step)
                self._told(name, participant)
        self._stir()

    def _command(self, request: Request) -> list[bytes]:
        name, step = request.name, request.step
        if step is Step.FORGET:
            return two_phase.encode_forget(name, exactly=name in self.core.transactions)
        participants = self.core.transactions[name].participants if name in self.core.transactions else ()
        if step is Step.DECIDE:
            return two_phase.encode_decide(name, participants, request.committed, request.floor)
        joint = self._works.get(name)
        if step is Step.ASK or joint is None:
            return two_phase.encode_ask(name, participants)
        watches, commands = joint.asked_of(request.participant)
        return two_phase.encode_prepare(name, participants, joint.works[0].version, watches, commands)

    def _ask(
        self, served: GroupHandle, protocol: int, asked: deque[Request], commands: list[list[bytes]]
    ) -> None:
        trace = self._trace(asked, served)
        connection = new_session(self.context, protocol, trace)
        if served is self.directory.unknown or submit(
            served, commands, partial(self._answered, asked, served, connection), connection
        ):
            for request in asked:
                self.core.on_failure(self.context.now_ns, request.name, request.participant)
            if trace is not None:
                self.context.spans.end(trace, "unavailable")

    def _trace(self, requests: Iterable[Request], served: GroupHandle) -> ActiveSpan | None:
        """Start a span for a batch of requests to one group, if any of their transactions is traced."""
        for request in requests:
            joint = self._telling.get(request.name)
            if joint is not None and joint.trace is not None:
                return self.context.spans.begin(
                    request.step.name.lower(), joint.trace.mark, keyspace=served.name
                )
        return None

    def _answered(
        self, asked: deque[Request], served: GroupHandle, connection: Connection, replies: list[bytes]
    ) -> None:
        """Handle a participant's replies to the oldest requests in `pending`."""
        served.advance_session(connection)
        for reply in replies:
            self._hear(asked.popleft(), reply, connection.tokens)
        if connection.trace is not None and not asked:
            self.context.spans.end(connection.trace)
        self._stir()

    def _hear(self, request: Request, reply: bytes, tokens: dict[int, bytes]) -> None:
        now_ns, core = self.context.now_ns, self.core
        name, step, participant = request.name, request.step, request.participant
        if step in (Step.DECIDE, Step.FORGET):
            if reply == resp.OK:
                core.on_ack(now_ns, name, participant, step)
                self._told(name, participant)
            else:
                core.on_failure(now_ns, name, participant)
        elif reply == two_phase.COMMITTED:
            core.on_outcome(name, committed=True)
        elif reply == resp.OK or reply[:1] == b"$":
            joint = self._works.get(name)
            if joint is not None and reply != resp.OK:
                joint.hear(participant, reply, tokens)
            core.on_vote(name, participant, yes=True)
        elif reply in OBJECTIONS:
            joint = self._works.get(name)
            if joint is not None:
                joint.objection = reply if reply == two_phase.FORGOTTEN else joint.objection or reply
            core.on_vote(name, participant, yes=False)
        elif reply.startswith(two_phase.CLIENT_ERROR):
            joint = self._works.get(name)
            if joint is not None:
                joint.objection = b"-" + reply[len(two_phase.CLIENT_ERROR) :]
            core.on_vote(name, participant, yes=False)
        else:
            core.on_failure(now_ns, name, participant)

    def _told(self, name: Name, participant: int) -> None:
        """Release a batch's keys in a participant that has acknowledged the outcome and unlocked them."""
        joint = self._telling.get(name)
        if joint is not None and participant in joint.keys:
            keys = joint.keys.pop(participant)
            self._turns.end(keys)
            served = self.directory.replicas.get(participant)
            if (
                served is not None
                and served.has_log
                and (hindered := served.machine.context.txns.blocked_coordinators)
            ):
                if hindered != {self.context.node}:
                    self._turns.leave(keys, self.context.now_ns)
                hindered.clear()
            if not joint.keys:
                del self._telling[name]

    def _decided(self, decided: Decided) -> None:
        """Reply to the clients of a committed batch, or retry or fail the transactions of an aborted one."""
        joint = self._works.pop(decided.name, None)
        if joint is None:
            return
        if joint.trace is not None:
            self.context.spans.end(joint.trace, "" if decided.committed else "aborted")
        works = [work for work in joint.works if not work.run.done]
        if decided.committed:
            self.clients.deliver([work.run for work in works], [work.answer() for work in works])
            return
        for work in works:
            if len(joint.works) > 1 and joint.objection not in OBJECTIONS:
                work.alone = True  # The error may belong to another transaction of the batch.
                self._objected(work, two_phase.REFUSED)
            else:
                self._objected(work, joint.objection)

    def _objected(self, work: Txn, objection: bytes) -> None:
        """Retry, requeue or fail an aborted transaction, depending on the participant's `abort_reason`."""
        connection, now_ns = work.run.connection, self.context.now_ns
        if objection == two_phase.FORGOTTEN:
            self.clients.deliver([work.run], [INDETERMINATE])
        elif objection == two_phase.CHANGED and work.again is None:
            self.clients.deliver([work.run], [resp.null_array(connection.protocol)])
        elif objection == migration.MOVED:
            work.run.done = True
            if work.run.finish is not None:
                work.run.finish([])
            work.back()
        elif objection and objection not in OBJECTIONS:
            self.clients.deliver([work.run], [objection])
        elif now_ns - work.run.arrived_ns > self.context.bounds.request_deadline_ns or connection.closed:
            self.clients.deliver([work.run], [CONTENDED])
        else:
            work.tries += 1
            # With local replicas of all groups, the wait queue sees the locks, so a short backoff is enough.
            blind = any(number not in self.directory.replicas for number in work.parts)
            most_ns = min(AGAIN_NS << min(work.tries, 8), MOST_AGAIN_NS) if blind else AGAIN_NS
            drawn = int.from_bytes(self.context.draw(2), "big")
            after_ns = now_ns + (most_ns * drawn >> 16)
            self.begin(msgspec.structs.replace(work, turn=()), after_ns, again=True)

    # -- recovery of abandoned transactions

    def settle(self, number: int) -> None:
        """Resolve the overdue prepared transactions and stored outcomes of a group that this node leads."""
        served = self.directory.replicas.get(number)
        if served is None or not served.has_log:
            return
        ledger, now_ms = served.machine.context.txns, self.context.wall_ms
        for name, vote in list(ledger.votes.items()):
            if now_ms - vote.tried_ms >= LEFT_MS and name not in self.core.transactions:
                self.context.note("transaction left undecided", transaction=list(name), group=served.name)
                self.core.resolve(name, vote.participants)
        for name, outcome in list(ledger.outcomes.items()):
            if now_ms - outcome.at_ms >= KEPT_MS:
                self.core.resolve(name, outcome.participants, outcome.committed)

    # -- timers

    def _deadline_ns(self) -> int:
        """Return when the next request must be resent, or a transaction retried or timed out."""
        context, turns = self.context, self._turns
        if context.undecided or (context.hindered and self._outcomes) or (context.unlocked and turns.waiting):
            self.context.timers.invalidate(TimerId.TRANSACTIONS)  # The result changes with the time.
            return context.now_ns
        return min(turns.due_ns, self._tell_ns, self._look_ns, self.core.deadline_ns)

    def wake(self) -> None:
        """Start recoveries, time out transactions, send buffered outcomes and resend requests, as due."""
        now_ns = self.context.now_ns
        undecided, self.context.undecided = self.context.undecided, {}
        for number in undecided:
            self.settle(number)
        if now_ns >= self._look_ns:
            self._look_ns = NEVER
            self._refuse_late(now_ns - self.context.bounds.request_deadline_ns)
        if (now_ns >= self._tell_ns or self.context.hindered) and self._outcomes:
            self._send(self._take_outcomes())
        self.context.hindered = False
        self.core.on_timer(now_ns)
        if self._works or self._turns.waiting or self.core.requests:
            self._stir()

    def _refuse_late(self, late_ns: int) -> None:
        """Fail the transactions that arrived at or before `late_ns`."""
        for turn in self._turns.late(late_ns):
            turn.give_up()
        for name, joint in list(self._works.items()):
            late = [work.run for work in joint.works if work.run.arrived_ns <= late_ns]
            if late:
                self.clients.deliver_error(late, INDETERMINATE)
                self.core.time_out(name)
            if len(late) == len(joint.works):
                self._works.pop(name, None)
                if joint.trace is not None:
                    self.context.spans.end(joint.trace, "timed out")
