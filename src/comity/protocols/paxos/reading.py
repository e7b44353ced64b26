"""Reads that avoid a Paxos round.

A linearizable read asks every acceptor for its last accepted proposal. If a quorum reports the same ballot,
that value is chosen. It is also current: a write acknowledged before the read was accepted by a quorum, which
intersects this one. The reports need not be simultaneous, because accepted ballots only increase.

If the reports differ, a write may be in flight, so the read polls again and keeps the earlier reports. If
they stop changing or never agree, it falls back to an identity change: a round that rewrites the value.
"""

from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.learner import PollingLearner
from comity.protocols.paxos.messages import Peek, Peeked
from comity.protocols.paxos.proposer_table import ProposerTable
from comity.protocols.paxos.registers import decode_register, is_valid_register
from comity.protocols.paxos.slots import PendingOperation
from comity.protocols.paxos.timers import Timed
from comity.protocols.paxos.tokens import ballot_seen, token_after
from comity.replica import EVENTUAL, SESSION, Answered, KeyOperation, NodeId
from comity.replica.registers import CLIENT
from comity.replica.resends import Resends

MAX_POLLS = 8
"""The number of times that a read polls again before it falls back to a Paxos round."""


class QuorumRead(Timed):
    """A quorum read of one key, shared by all reads of that key that arrived in the same turn."""

    __slots__ = (
        "disagreed",
        "interval_ns",
        "last_ballot_change_ns",
        "learner",
        "operations",
        "polls",
        "request",
        "resends",
        "values",
    )

    def __init__(
        self, item: Peek, pendings: list[PendingOperation], learner: PollingLearner, interval_ns: int
    ) -> None:
        super().__init__()
        self.request = item
        self.operations = pendings
        self.learner = learner
        self.values: dict[NodeId, tuple[Ballot, bytes | None]] = {}
        """The latest ballot and value reported by each acceptor."""
        self.interval_ns = interval_ns
        """The current retransmission timeout, which doubles with each resend."""
        self.resends: Resends | None = None
        self.disagreed = False
        """Whether a quorum has replied without agreeing on a ballot."""
        self.polls = 0
        """The number of repeated polls so far."""
        self.last_ballot_change_ns = 0
        """The last time that an acceptor reported a higher ballot than before."""


class Reads:
    """Serves this node's reads from a quorum or the local acceptor, without a Paxos round if possible."""

    def __init__(self, proposers: ProposerTable) -> None:
        self.proposers = proposers
        self.options = proposers.options
        self.common = proposers.common
        self.quorums = proposers.quorums
        self.acceptors = proposers.acceptors
        self.outbox = proposers.outbox
        self.semantics = proposers.semantics
        self.report = proposers.report
        """The recorder of this replica's event counts and dropped messages."""
        self.new_reads: dict[bytes, list[PendingOperation]] = {}
        """The reads that arrived in this turn, by key."""
        self.inflight: dict[int, QuorumRead] = {}
        """The quorum reads in progress, by request number."""

    # -- through a quorum

    def add(self, now_ns: int, key: bytes, pending: PendingOperation) -> None:
        """Queue a read. It joins the next round of the key's active proposer, if there is one. Otherwise it
        becomes a quorum read at the end of this turn.
        """
        if key in self.proposers.slots:
            self.proposers.enqueue(now_ns, key, pending)
        else:
            self.new_reads.setdefault(key, []).append(pending)

    def begin(self, now_ns: int) -> None:
        """Start one quorum read per queued key."""
        while self.new_reads:
            fresh, self.new_reads = self.new_reads, {}
            timeout_ns = self.common.rtt.retry_timeout_ns()
            readings, requests = [], []
            for key, pendings in fresh.items():
                # The ballot counter gives IDs that stay unique across restarts.
                item = Peek(key, self.common.counter.allocate())
                reading = QuorumRead(item, pendings, PollingLearner(self.quorums.has_quorum), timeout_ns)
                self.inflight[item.number] = reading
                readings.append(reading)
                requests.append(item)
            self.common.timers.arm_all(readings, now_ns + timeout_ns)
            self.outbox.broadcast_all(requests)

    def on_peeked(self, now_ns: int, sender: NodeId, item: Peeked) -> None:
        """Record an acceptor's report, and finish the read if a ballot is now known to be chosen."""
        reading = self.inflight.get(item.number)
        if reading is None:
            return
        report = (item.accepted, item.value)
        # Usually another acceptor has reported the same, which was checked then.
        if report not in reading.values.values() and not is_valid_register(item.value, item.accepted[0]):
            self.report.drop(sender, item, "not a register")
            return
        known = reading.values.get(sender)
        if known is None or known[0] < item.accepted:
            reading.last_ballot_change_ns = now_ns
        reading.values[sender] = report
        reading.learner.learn(sender, item.accepted)
        found = self.chosen_value(reading)
        if found is not None:
            self.end(reading)
            self.finish(now_ns, reading, *found)
        elif not reading.disagreed and self.quorums.has_quorum(reading.values):
            reading.disagreed = True  # A write may be in flight, so poll again shortly.
            self.common.timers.arm(reading, now_ns + self.poll_interval_ns())

    def chosen_value(self, reading: QuorumRead) -> tuple[Ballot, bytes | None] | None:
        """Return the chosen (ballot, value), or None if none is known yet."""
        chosen = reading.learner.chosen
        if chosen is not None:
            for named in reading.values.values():
                if named[0] == chosen:
                    return named
        return None

    def finish(self, now_ns: int, reading: QuorumRead, ballot: Ballot, value: bytes | None) -> None:
        """Answer the waiting reads from a chosen value.

        Reads beyond `max_round_bytes` of replies are queued again. A read that changes the value, by expiring
        it, goes through a Paxos round.
        """
        self.report.count("quorum_reads", len(reading.operations))
        key = reading.request.key
        if ballot > NONE:
            self.acceptors.known_chosen.put_highest([(key, ballot)])
        register = decode_register(value)
        now_ms = self.common.context.wall_ms()
        room = self.options.max_round_bytes
        for pending in reading.operations:
            operation = pending.operation
            if pending.abandoned or operation is None:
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
                # The read expired the key. That must be written, or a reader with a slower clock would see
                # the key again.
                self.proposers.enqueue(now_ns, key, pending)

    def end(self, reading: QuorumRead) -> None:
        """Stop tracking a quorum read, so that late responses are ignored."""
        reading.deadline_ns = -1
        self.inflight.pop(reading.request.number, None)

    def poll_interval_ns(self) -> int:
        """Return the polling interval: about half an RTT, as back-to-back writes each last one RTT."""
        return max(self.options.backoff_ns, min(self.common.rtt.estimate()[0] // 2, self.options.retry_ns))

    def should_poll(self, now_ns: int, reading: QuorumRead) -> bool:
        """Return True if polls remain and the ballots changed recently, which suggests a write in flight."""
        options, timeout_ns = self.options, self.common.rtt.estimate()[1]
        settled_ns = max(options.backoff_ns, min(timeout_ns, options.retry_max_ns))
        return reading.polls < MAX_POLLS and now_ns < reading.last_ballot_change_ns + settled_ns

    def on_timer(self, now_ns: int, reading: QuorumRead) -> None:
        """Handle a read's timer: resend, poll again, or fall back to a Paxos round."""
        if all(pending.abandoned for pending in reading.operations):
            self.end(reading)
        elif not reading.disagreed:
            self.report.count("resends")
            if reading.resends is None:
                reading.resends = Resends(self.common.context.in_transit, now_ns - reading.interval_ns)
            missing = self.quorums.voters_except(reading.values)
            self.outbox.send(
                [node for node in missing if reading.resends.allow(now_ns, node)], reading.request
            )
            reading.interval_ns = min(reading.interval_ns * 2, self.options.retry_max_ns)
            self.common.timers.arm(reading, now_ns + reading.interval_ns)
        elif self.should_poll(now_ns, reading):
            reading.polls += 1
            self.report.count("looks")
            self.outbox.send(self.quorums.voters, reading.request)
            self.common.timers.arm(reading, now_ns + self.poll_interval_ns())
        else:
            self.report.count("identity_reads", len(reading.operations))
            self.end(reading)
            for pending in reading.operations:
                if not pending.abandoned:
                    self.proposers.enqueue(now_ns, reading.request.key, pending)

    def on_view_change(self, now_ns: int) -> None:
        """Restart all quorum reads after a view change, because old responses no longer count."""
        for reading in list(self.inflight.values()):
            self.end(reading)
            for pending in reading.operations:
                if not pending.abandoned and pending.operation is not None:
                    self.add(now_ns, reading.request.key, pending)

    # -- from the local acceptor

    def read_locally(self, operation: KeyOperation) -> Answered | None:
        """Answer an eventual or session read from the local acceptor, or return None if it needs a quorum."""
        key, level = operation.key, operation.level
        if level not in (EVENTUAL, SESSION):
            return None
        cell = self.acceptors.disk.cells.get(CLIENT + key)
        ballot, value = NONE, None
        if cell is not None:
            held = self.acceptors.decode_state(cell)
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
        """Return True if `ballot` is known to be chosen and is no older than the session has seen.

        A value that is only accepted may still be lost, or reappear in a different order.
        """
        seen = ballot_seen(token, key)
        if seen is None or ballot < seen:
            return False
        return ballot == NONE or self.acceptors.known_chosen.get(key) == ballot
