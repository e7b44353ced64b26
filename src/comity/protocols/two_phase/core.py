"""Two-phase commit (Gray 1978) with the votes stored in replicated groups (Gray & Lamport 2006).

In the classic protocol only the coordinator knows the outcome, so its crash blocks the participants. Here the
outcome follows from the replicated votes: commit if all are yes, abort if one is no. Any node can therefore
collect the votes and finish a transaction, and concurrent attempts reach the same result.
"""

from collections.abc import Iterable, Sequence

from comity.protocols.two_phase.messages import Decided, Name, Request, Step
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RETRY_NS = 20 * MILLISECOND_NS
"""The initial retry delay of a failed request. It doubles with each failure in the same transaction, up to
`MAX_RETRY_NS`.
"""
MAX_RETRY_NS = 500 * MILLISECOND_NS
FLOOR_INTERVAL_NS = 500 * MILLISECOND_NS
"""The interval at which the coordinator reports finished transactions to participants, if no request has
carried that report.
"""


class TxnState:
    """The state of one transaction at the node that coordinates or resolves it."""

    __slots__ = (
        "acknowledged",
        "committed",
        "ends_with_forget",
        "in_turn",
        "participants",
        "retry_at_ns",
        "retry_delay_ns",
        "started_here",
        "step",
        "votes",
    )

    def __init__(self, participants: Sequence[int], *, own: bool, in_turn: bool = False) -> None:
        self.participants = tuple(participants)
        self.in_turn = in_turn
        """Whether the participants are prepared one at a time."""
        self.started_here = own
        """Whether this node began the transaction, as opposed to resolving it for another."""
        self.ends_with_forget = False
        """Whether the participants are told to discard the outcome once all of them know it."""
        self.step = Step.PREPARE if own else Step.ASK
        self.votes: dict[int, bool] = {}
        self.committed: bool | None = None
        """The outcome, or None while it is undecided."""
        self.acknowledged: set[int] = set()
        """The participants that have acknowledged the current step."""
        self.retry_at_ns: dict[int, int] = {}
        """The retry time for each participant whose request failed."""
        self.retry_delay_ns = RETRY_NS

    @property
    def missing_participants(self) -> list[int]:
        """The participants that have not responded to the current step."""
        answered: Iterable[int] = self.votes if self.committed is None else self.acknowledged
        return [participant for participant in self.participants if participant not in answered]


class CommitProtocol:
    """The two-phase commit state of the transactions that one node coordinates or resolves."""

    def __init__(self, node: int, incarnation: int) -> None:
        self.node = node
        self.incarnation = incarnation
        self.transactions: dict[Name, TxnState] = {}
        self.requests: list[Request] = []
        """The requests that the caller has yet to send."""
        self.decided: list[Decided] = []
        """The outcomes that the caller has yet to collect."""
        self._last_txn_number = 0
        self._unfinished_numbers: dict[int, None] = {}
        """The numbers of this node's unfinished transactions, in ascending order."""
        self._floor_sent: dict[int, int] = {}
        """For each participant, the `floor` that it was last sent. `on_timer` removes the entries that are up
        to date.
        """
        self._floor_deadline_ns = NEVER
        """The time of the next report to participants of the number up to which all transactions finished."""
        self._retry_deadline_ns = NEVER
        """A lower bound on the time of the next retry."""

    # -- starting and resolving transactions

    def begin(self, participants: Sequence[int], *, in_turn: bool = False) -> Name:
        """Start a transaction, queue the prepare requests, and return its ID.

        With `in_turn`, participants are prepared one at a time. If all contending transactions do that in the
        same order, one of them always succeeds.
        """
        self._last_txn_number += 1
        self._unfinished_numbers[self._last_txn_number] = None
        name = (self.node, self.incarnation, self._last_txn_number)
        self._start(name, TxnState(participants, own=True, in_turn=in_turn))
        return name

    def resolve(self, name: Name, participants: Sequence[int], committed: bool | None = None) -> None:
        """Take over an in-doubt transaction: find its outcome, unless given, and tell all participants.

        A given outcome is then garbage-collected, after which the participants reject this transaction and
        all earlier ones of its coordinator. Any of those that still waits ends with an unknown outcome, so
        give it late. An outcome that is found here stays, because its coordinator may just be slow.
        """
        if name in self.transactions:
            return
        txn = TxnState(participants, own=False)
        self._start(name, txn)
        if committed is not None:
            txn.ends_with_forget = True
            self._decide(name, txn, committed)

    def time_out(self, name: Name) -> None:
        """Time out the prepare phase of a transaction: ask each participant whose vote is missing for that
        vote.

        A participant that has not voted yet must then vote no.
        """
        txn = self.transactions.get(name)
        if txn is not None and txn.committed is None and txn.step is Step.PREPARE:
            txn.step, txn.in_turn = Step.ASK, False
            txn.retry_at_ns.clear()
            self._queue_requests(name, txn)

    def _start(self, name: Name, txn: TxnState) -> None:
        self.transactions[name] = txn
        self._queue_requests(name, txn)

    # -- responses from participants

    def on_vote(self, name: Name, participant: int, *, yes: bool) -> None:
        """Record a participant's final vote, and decide once the outcome is certain."""
        txn = self.transactions.get(name)
        if txn is None or txn.committed is not None or participant in txn.votes:
            return
        txn.votes[participant] = yes
        txn.retry_at_ns.pop(participant, None)
        if not yes:
            self._decide(name, txn, committed=False)
        elif len(txn.votes) == len(txn.participants):
            self._decide(name, txn, committed=True)
        elif txn.in_turn:
            self._queue_requests(name, txn)

    def on_outcome(self, name: Name, committed: bool) -> None:
        """Adopt an outcome that a participant has already learned from another node."""
        txn = self.transactions.get(name)
        if txn is not None and txn.committed is None:
            self._decide(name, txn, committed)

    def on_ack(self, now_ns: int, name: Name, participant: int, step: Step) -> None:
        """Record that a participant completed the DECIDE or FORGET `step`, and advance once all have."""
        txn = self.transactions.get(name)
        if txn is None or txn.step is not step:
            return
        txn.acknowledged.add(participant)
        txn.retry_at_ns.pop(participant, None)
        if not txn.acknowledged.issuperset(txn.participants):
            return
        # Normally no FORGET round is needed, because a later floor of the coordinator covers the transaction.
        if step is Step.FORGET or not txn.ends_with_forget:
            self._end(now_ns, name, txn)
        else:
            txn.step = Step.FORGET
            txn.acknowledged.clear()
            self._queue_requests(name, txn)

    def on_failure(self, now_ns: int, name: Name, participant: int) -> None:
        """Schedule a retry, with exponential backoff, of a participant's failed request."""
        txn = self.transactions.get(name)
        if txn is not None and participant in txn.missing_participants:
            txn.retry_at_ns[participant] = now_ns + txn.retry_delay_ns
            self._retry_deadline_ns = min(self._retry_deadline_ns, now_ns + txn.retry_delay_ns)
            txn.retry_delay_ns = min(2 * txn.retry_delay_ns, MAX_RETRY_NS)

    # -- time

    @property
    def deadline_ns(self) -> int:
        """The time at which `on_timer` should next be called."""
        return min(self._floor_deadline_ns, self._retry_deadline_ns)

    def on_timer(self, now_ns: int) -> None:
        """Queue the retries that are due, and tell participants about the transactions that have finished
        since their last notice.
        """
        if now_ns >= self._retry_deadline_ns:
            for name, txn in self.transactions.items():
                due = [participant for participant, at_ns in txn.retry_at_ns.items() if at_ns <= now_ns]
                for participant in due:
                    del txn.retry_at_ns[participant]
                    self.requests.append(self._request(name, txn, participant))
            waits = [min(txn.retry_at_ns.values()) for txn in self.transactions.values() if txn.retry_at_ns]
            self._retry_deadline_ns = min(waits, default=NEVER)
        if now_ns >= self._floor_deadline_ns:
            floor = self.floor
            name = (self.node, self.incarnation, floor)
            self._floor_sent = {
                participant: sent for participant, sent in self._floor_sent.items() if sent < floor
            }
            for participant in self._floor_sent:
                self._floor_sent[participant] = floor
                self.requests.append(Request(name, participant, Step.FORGET, floor=floor))
            self._floor_deadline_ns = now_ns + FLOOR_INTERVAL_NS if self._floor_sent else NEVER

    # -- internals

    @property
    def floor(self) -> int:
        """The sequence number up to which all transactions that this node began have finished."""
        return next(iter(self._unfinished_numbers), self._last_txn_number + 1) - 1

    def _request(self, name: Name, txn: TxnState, participant: int) -> Request:
        floor = 0
        if txn.started_here:
            floor = self._floor_sent[participant] = self.floor
        return Request(name, participant, txn.step, bool(txn.committed), floor)

    def _queue_requests(self, name: Name, txn: TxnState) -> None:
        recipients = (
            txn.missing_participants[:1]
            if txn.in_turn and txn.committed is None
            else txn.missing_participants
        )
        self.requests += [self._request(name, txn, participant) for participant in recipients]

    def _decide(self, name: Name, txn: TxnState, committed: bool) -> None:
        txn.committed, txn.step = committed, Step.DECIDE
        txn.retry_at_ns.clear()
        self.decided.append(Decided(name, committed))
        self._queue_requests(name, txn)

    def _end(self, now_ns: int, name: Name, txn: TxnState) -> None:
        del self.transactions[name]
        if txn.started_here:
            del self._unfinished_numbers[name[2]]
            self._floor_deadline_ns = min(self._floor_deadline_ns, now_ns + FLOOR_INTERVAL_NS)

    def find_violation(self) -> str:
        """Describe a violated invariant of the transaction states, or return ""."""
        for name, txn in self.transactions.items():
            yes = [participant for participant, vote in txn.votes.items() if vote]
            if txn.committed and txn.votes and not all(txn.votes.values()):
                return f"transaction {name} is committed by {yes}, and not by all of {txn.participants}"
            if txn.started_here and name[2] <= self.floor:
                return f"transaction {name} is unfinished, but at or below the floor"
        return ""
