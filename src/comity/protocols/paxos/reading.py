"""Reads without rounds.

A linearizable read asks what everybody has accepted. Where a quorum names the same ballot, its value is
chosen; and any write that was acknowledged before the question left was accepted by a quorum, one node
of which is in this one and would have named a higher ballot. So the value is no older than any
acknowledged write, and a later read cannot return an older one. The answers need not be of one moment:
all were given after the question left, and ballots only rise. So where they differ because a write is on
its way, everybody is asked again, and what was named before counts too. Where nothing moves, or the
writes do not end, nobody knows which value is chosen, and the read becomes an identity change.
"""

from __future__ import annotations

from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.learner import Watcher
from comity.protocols.paxos.messages import Peek, Peeked
from comity.protocols.paxos.proposer_table import ProposerTable
from comity.protocols.paxos.registers import decode_register, readable
from comity.protocols.paxos.slots import Pending
from comity.protocols.paxos.timers import Timed
from comity.protocols.paxos.tokens import ballot_seen, token_after
from comity.replica import EVENTUAL, SESSION, Answered, KeyOperation, NodeId
from comity.replica.registers import CLIENT

LOOKS = 8
"""How often a read asks again while a key is being written, before it takes part in the writing."""


class Reading(Timed):
    """One question about one key, for all reads that came in the turn before it was asked."""

    __slots__ = ("disagreed", "interval_ns", "item", "learner", "looks", "moved_ns", "pendings", "values")

    def __init__(self, item: Peek, pendings: list[Pending], learner: Watcher, interval_ns: int) -> None:
        super().__init__()
        self.item = item
        self.pendings = pendings
        self.learner = learner
        self.values: dict[NodeId, tuple[Ballot, bytes | None]] = {}
        """The ballot and value that each acceptor has named last."""
        self.interval_ns = interval_ns
        self.disagreed = False
        """Whether a quorum has answered without naming one ballot."""
        self.looks = 0
        """How often everybody was asked again for that."""
        self.moved_ns = 0
        """When an acceptor last named a ballot that it had not named before."""


class Reads:
    """The reads of this node's clients, as far as no round is needed."""

    def __init__(self, proposers: ProposerTable) -> None:
        self.proposers = proposers
        self.options = proposers.options
        self.common = proposers.common
        self.electorate = proposers.electorate
        self.acceptors = proposers.acceptors
        self.mail = proposers.mail
        self.semantics = proposers.semantics
        self.report = proposers.report
        self.fresh: dict[bytes, list[Pending]] = {}
        """Reads that came in this turn, by key."""
        self.under_way: dict[int, Reading] = {}

    # -- through a quorum

    def add(self, now_ns: int, key: bytes, pending: Pending) -> None:
        """Read at the end of this turn; together with the round that waits for the key, where one does."""
        if key in self.proposers.slots:
            self.proposers.enqueue(now_ns, key, pending)
        else:
            self.fresh.setdefault(key, []).append(pending)

    def begin(self, now_ns: int) -> None:
        """Ask once for all reads of a key. The number is drawn like a ballot: an answer to an earlier life of
        this node cannot be taken for one to this question."""
        while self.fresh:
            fresh, self.fresh = self.fresh, {}
            for key, pendings in fresh.items():
                item = Peek(key, self.common.counter.draw())
                patience_ns = self.common.pace.patience_ns()
                reading = Reading(item, pendings, Watcher(self.electorate.has_quorum), patience_ns)
                self.under_way[item.number] = reading
                self.common.timers.arm(reading, now_ns + patience_ns)
                self.mail.ask_everyone(item)

    def on_peeked(self, now_ns: int, sender: NodeId, item: Peeked) -> None:
        """An acceptor's answer to a read."""
        reading = self.under_way.get(item.number)
        if reading is None:
            return
        if not readable(item.value, item.accepted[0]):
            self.report.drop(sender, item, "not a register")
            return
        known = reading.values.get(sender)
        if known is None or known[0] < item.accepted:
            reading.moved_ns = now_ns
        reading.values[sender] = (item.accepted, item.value)
        reading.learner.learn(sender, item.accepted)
        found = self.value_read(reading)
        if found is not None:
            self.end(reading)
            self.finish(now_ns, reading, *found)
        elif not reading.disagreed and self.electorate.has_quorum(reading.values):
            reading.disagreed = True  # give it a moment: a write may just be on its way
            self.common.timers.arm(reading, now_ns + self.look_again_ns())

    def value_read(self, reading: Reading) -> tuple[Ballot, bytes | None] | None:
        """What may be returned: the value of a ballot known to be chosen."""
        chosen = reading.learner.chosen
        if chosen is None:
            return None
        return next((named for named in reading.values.values() if named[0] == chosen), None)

    def finish(self, now_ns: int, reading: Reading, ballot: Ballot, value: bytes | None) -> None:
        """The value is chosen. A read that would change it (an expired key) has to do so, or another reader
        with a slower clock would see it come back."""
        self.report.count("quorum_reads", len(reading.pendings))
        key = reading.item.key
        if ballot > NONE:
            self.acceptors.note_chosen(key, ballot)
        register = decode_register(value)
        now_ms = self.common.context.wall_ms()
        room = self.options.max_round_bytes
        for pending in reading.pendings:
            operation = pending.operation
            if pending.gone or operation is None:
                self.proposers.succeed(key, pending, b"", ballot)
                continue
            if room <= 0:
                self.add(now_ns, key, pending)
                continue
            after, reply = self.semantics.change(operation.payload, register.value, now_ms)
            room -= len(reply)
            if after == register.value:
                self.proposers.succeed(key, pending, reply, ballot)
            else:
                self.proposers.enqueue(now_ns, key, pending)

    def end(self, reading: Reading) -> None:
        """Later answers mean nothing."""
        reading.due_ns = -1
        self.under_way.pop(reading.item.number, None)

    def look_again_ns(self) -> int:
        """Twice in a round trip: a writer that goes on from one change to the next shows each for one."""
        return max(self.options.backoff_ns, min(self.common.pace.of_quorum()[0] // 2, self.options.retry_ns))

    def worth_looking(self, now_ns: int, reading: Reading) -> bool:
        """Whether a write seems to be on its way still. A writer that has failed leaves the key as it is."""
        options, timeout_ns = self.options, self.common.pace.of_quorum()[1]
        settled_ns = max(options.backoff_ns, min(timeout_ns, options.retry_max_ns))
        return reading.looks < LOOKS and now_ns < reading.moved_ns + settled_ns

    def ask_again(self, now_ns: int, reading: Reading) -> None:
        """Answers are missing, or differ. Where nobody knows which value is chosen, an identity change makes
        sure of one."""
        if all(pending.gone for pending in reading.pendings):
            self.end(reading)
        elif not reading.disagreed:
            self.report.count("resends")
            self.mail.ask(self.electorate.without(reading.values), reading.item)
            reading.interval_ns = min(reading.interval_ns * 2, self.options.retry_max_ns)
            self.common.timers.arm(reading, now_ns + reading.interval_ns)
        elif self.worth_looking(now_ns, reading):
            reading.looks += 1
            self.report.count("looks")
            self.mail.ask(self.electorate.voters, reading.item)
            self.common.timers.arm(reading, now_ns + self.look_again_ns())
        else:
            self.report.count("identity_reads", len(reading.pendings))
            self.end(reading)
            for pending in reading.pendings:
                if not pending.gone:
                    self.proposers.enqueue(now_ns, reading.item.key, pending)

    def start_anew(self, now_ns: int) -> None:
        """Answers of the view before do not count in this one."""
        for reading in list(self.under_way.values()):
            self.end(reading)
            for pending in reading.pendings:
                if not pending.gone and pending.operation is not None:
                    self.add(now_ns, reading.item.key, pending)

    # -- from the own acceptor

    def read_here(self, operation: KeyOperation) -> Answered | None:
        """The answer of the own acceptor, None where it may not give one."""
        key, level = operation.key, operation.level
        if level not in (EVENTUAL, SESSION):
            return None
        cell = self.acceptors.disk.cells.get(CLIENT + key)
        ballot, value = NONE, None
        if cell is not None:
            held = self.acceptors.read(cell)
            ballot, value = held.accepted, held.value
        if level == SESSION and not self.session_may_read(key, operation.token, ballot):
            return None
        register = decode_register(value)
        now_ms = self.common.context.wall_ms()
        after, reply = self.semantics.change(operation.payload, register.value, now_ms)
        if level == SESSION and after != register.value:
            return None
        self.report.count("local_reads")
        return Answered(reply, token_after(operation.token, key, ballot))

    def session_may_read(self, key: bytes, token: bytes, ballot: Ballot) -> bool:
        """A session may see what is known to be chosen and no older than what it has seen. What is only
        accepted may yet be lost, and come again in another order."""
        seen = ballot_seen(token, key)
        if seen is None or ballot < seen:
            return False
        return ballot == NONE or self.acceptors.known_chosen.get(key) == ballot
