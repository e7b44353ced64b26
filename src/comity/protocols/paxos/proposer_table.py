"""The proposer for all keys: the rounds that change a register (CASPaxos, section 2.2)."""

import itertools
from collections.abc import Collection, Iterable, Sequence

import msgspec

from comity.protocols.paxos.acceptor_table import AcceptorTable
from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.common import SharedState
from comity.protocols.paxos.key_cache import KeyCache
from comity.protocols.paxos.messages import Accept, Accepted, Conflict, Prepare, Promised, Release, Released
from comity.protocols.paxos.offers import Offers
from comity.protocols.paxos.options import BACKOFF_ROUNDS
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.proposer import Proposer
from comity.protocols.paxos.reconfiguration import Reconfigurer
from comity.protocols.paxos.registers import (
    Register,
    decode_register,
    encode_register,
    is_valid_register,
    mark_of,
    with_mark,
)
from comity.protocols.paxos.slots import ACCEPT, BACKOFF, IDLE, PREPARE, Attempt, PendingOperation, Slot
from comity.protocols.paxos.tokens import token_after
from comity.protocols.paxos.tombstone_gc import MAX_COLLECT_RESENDS, TombstoneCollector
from comity.replica import Answered, NodeId, Outcome, RegisterSemantics, Reply, RequestId, Unknown
from comity.replica.registers import CLIENT
from comity.replica.resends import Resends

CHECK_SAMPLE_KEYS = 16
"""The number of keys sampled by one invariant check."""


class CachedPromise(msgspec.Struct, frozen=True, gc=False):
    """A quorum's promise for our next ballot, given when that quorum accepted our last write of a key.

    `counter` is the ballot counter of that write, and `following` that of the promised ballot. The next write
    can skip phase 1, which would only find the value of the last write. The local acceptor has that value.
    """

    following: int
    counter: int


class ProposerTable:
    """Runs at most one round per key at a time, each for a batch of the operations waiting on that key."""

    def __init__(
        self,
        common: SharedState,
        acceptors: AcceptorTable,
        outbox: Outbox,
        collector: TombstoneCollector,
        reconfigurer: Reconfigurer,
        offers: Offers,
        semantics: RegisterSemantics,
    ) -> None:
        self.common = common
        self.node = common.node
        self.options = common.options
        self.quorums = common.quorums
        self.counter = common.counter
        """The allocator of this node's ballot counters."""
        self.timers = common.timers
        self.rtt = common.rtt
        self.report = common.report
        """The recorder of this replica's event counts and dropped messages."""
        self.acceptors = acceptors
        self.outbox = outbox
        self.collector = collector
        self.reconfigurer = reconfigurer
        self.offers = offers
        self.semantics = semantics
        self.in_transit = common.context.in_transit
        self.wall_ms = common.context.wall_ms
        self.random = common.context.stream("paxos.backoff")
        self.slots: dict[bytes, Slot] = {}
        """The proposer state of each key that has work to do."""
        self.ready_slots: dict[bytes, Slot] = {}
        """Keys whose next round may start at the end of this turn."""
        self.unsent_requests: dict[Slot, Prepare | Accept] = {}
        """The unsent requests of new phases. Code that begins a phase must call `send_requests`."""
        self.pending_operations: dict[RequestId, PendingOperation] = {}
        """The client operations that have no outcome yet."""
        self.promise_cache: KeyCache[CachedPromise] = KeyCache(self.options.max_cached)
        """The promises held for the next ballot of recently written keys."""

    # -- waiting

    def enqueue(self, now_ns: int, key: bytes, pending: PendingOperation) -> None:
        """Queue an operation for the key's next round, aborting any round that is collecting its
        tombstone.
        """
        slot = self.slots.get(key)
        if slot is None:
            slot = self.slots[key] = Slot(key)
        slot.waiting.append(pending)
        if slot.phase is IDLE:
            self.ready_slots[key] = slot
        elif slot.in_tombstone_round:
            self.end_tombstone_round(now_ns, slot, None)

    def schedule_tombstone_round(self, now_ns: int, key: bytes) -> None:
        """Schedule a round that replicates the key's tombstone to all acceptors.

        It is deferred if the key is busy or the membership is changing. The round determines whether the
        value is a tombstone, since the local acceptor may be out of date.
        """
        if self.acceptors.disk.cells.get(CLIENT + key) is None or not self.quorums.active:
            return  # An inactive replica finds the key again in the next view's sweep.
        if self.quorums.view.outgoing or key in self.slots:
            self.collector.enqueue(now_ns, key, self.options.collect_ns)
            return
        self.collector.begin(key)
        slot = self.slots[key] = self.ready_slots[key] = Slot(key)
        slot.tombstone_round_wanted = True

    def start_ready_rounds(self, now_ns: int) -> None:
        """Start a round for every ready key."""
        while self.ready_slots:
            ready, self.ready_slots = self.ready_slots, {}
            slots = self.slots
            for key, slot in ready.items():
                if slot.phase is IDLE and slots.get(key) is slot:
                    self.start_round(now_ns, slot)
            self.send_requests(now_ns)

    def start_round(self, now_ns: int, slot: Slot) -> None:
        """Start a round with phase 1, or with phase 2 if a usable promise is cached."""
        if not slot.has_work():
            self.discard_slot(slot)
            return
        key, node = slot.key, self.node
        slot.in_tombstone_round = not slot.waiting
        slot.resends = 0
        cached = self.promise_cache.pop(key)
        if cached is not None and not slot.in_tombstone_round:
            held, following = self.acceptors.load(key), (cached.following, node)
            # Prepare anyway if the local acceptor has since promised a competing ballot: that costs one more
            # round trip, and a rejected accept would cost two.
            if held.accepted == (cached.counter, node) and held.promise <= following:
                slot.skipped_prepare = True
                slot.proposer = proposer = Proposer(following, self.accept_quorum)
                self.propose(now_ns, slot, proposer, held.value)
                return
        slot.skipped_prepare = False
        counter = self.counter.allocate()
        slot.proposer = Proposer((counter, node), self.quorums.has_quorum, self.accept_quorum)
        slot.phase = PREPARE
        slot.current_request = self.unsent_requests[slot] = Prepare(key, counter)

    def send_requests(self, now_ns: int) -> None:
        """Send the `unsent_requests` to every acceptor, and start their retry timers."""
        if not self.unsent_requests:
            return
        requests, self.unsent_requests = self.unsent_requests, {}
        timeout_ns = self.rtt.retry_timeout_ns()
        for slot in requests:
            slot.retry_interval_ns = timeout_ns
        self.timers.arm_all([*requests], now_ns + timeout_ns)
        self.offers.on_requests(now_ns, requests.values())
        self.outbox.broadcast_all([*requests.values()])

    def discard_slot(self, slot: Slot) -> None:
        """Discard the proposer state of a key that has no work left, and cancel its timer."""
        slot.waiting.clear()
        self.after_round(slot)

    # -- phase 1

    def on_promised(self, now_ns: int, sender: NodeId, items: Iterable[Promised]) -> None:
        """Record an acceptor's promises, and send the Accepts that they allow."""
        for item in items:
            self.record_promise(now_ns, sender, item)
        self.send_requests(now_ns)

    def record_promise(self, now_ns: int, sender: NodeId, item: Promised) -> None:
        """Record a promise, and start phase 2 once a quorum has promised."""
        slot = self.slots.get(item.key)
        if slot is None or slot.phase is not PREPARE or slot.proposer is None:
            return
        proposer = slot.proposer
        if proposer.ballot[0] != item.counter:
            return
        if not is_valid_register(item.value, item.accepted[0]) or item.accepted >= proposer.ballot:
            self.report.drop(sender, item, "impossible promise")
            return
        if proposer.promise(sender, item.accepted, item.value):
            self.propose(now_ns, slot, proposer, self.base_value_of(proposer))

    def base_value_of(self, proposer: Proposer) -> bytes | None:
        """Return the value with the highest ballot among the promises (P2c)."""
        return proposer.found()[1]

    # -- phase 2

    def accept_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Return True if a value accepted by `nodes` is chosen."""
        return self.quorums.has_quorum(nodes)

    def propose(self, now_ns: int, slot: Slot, proposer: Proposer, base: bytes | None) -> None:
        """Apply the waiting operations to `base` and start phase 2 with the result.

        A tombstone under collection is proposed unchanged, and needs every acceptor (section 3.1, step 2a).
        """
        register, counter = decode_register(base), proposer.ballot[0]
        if slot.in_tombstone_round:
            if register.value is not None:
                self.end_tombstone_round(now_ns, slot, None)
                return
            after, following = register, 0
            proposer.accept_quorum = self.quorums.has_everyone
        else:
            after = self.evaluate(slot, counter, register)
            if not slot.running:
                self.after_round(slot)
                return
            following = self.counter.allocate()
        slot.proposes_tombstone = after.value is None
        value = base if after is register and base is not None else encode_register(after)
        proposer.propose(value, (following, self.node) if following else NONE)
        slot.phase = ACCEPT
        slot.current_request = self.unsent_requests[slot] = Accept(slot.key, counter, following, value)

    def evaluate(self, slot: Slot, counter: int, register: Register) -> Register:
        """Apply the key's waiting operations to `register` in order, keep their replies in `slot`, and return
        the result.

        An operation may already be part of an earlier ballot whose outcome is unknown. The register records
        the last ballot in which each proposer changed it. If that leads back to the earlier ballot, the
        operation has taken effect and keeps its earlier reply. Otherwise it is applied now. It thus takes
        effect at most once, whichever ballot is chosen.
        """
        waiting, mark = slot.waiting, mark_of(register.marks, self.node)
        history: Sequence[int] = ()
        if slot.undecided_attempts:
            if any(pending.reply_by_attempt for pending in waiting if not pending.abandoned):
                history = slot.lineage(mark)
            else:
                slot.undecided_attempts = {}  # No remaining operation depends on them.
        running = slot.running = []
        applied: list[tuple[PendingOperation, bytes]] = []
        value, now_ms, room = register.value, self.wall_ms(), self.options.max_round_bytes
        # Retried operations ignore the batch limits: `finish` discards the attempts that they depend on.
        while waiting and (
            not running
            or waiting[0].reply_by_attempt
            or (len(running) < self.options.max_round_operations and room > 0)
        ):
            pending = waiting.popleft()
            if pending.abandoned:
                continue
            operation = pending.operation
            if operation is None:
                running.append((pending, b""))
                continue
            if pending.reply_by_attempt:
                if (earlier := self.earlier_reply(pending, history)) is not None:
                    running.append((pending, earlier))
                    continue
                if self.undecidable(pending, slot):
                    pending.abandoned = True
                    why = "a write proposed before the membership change is still undecided"
                    self.reply(pending, Unknown(why))
                    continue
            value, reply = self.semantics.change(operation.payload, value, now_ms)
            room -= len(reply)
            result = (pending, reply)
            applied.append(result)
            running.append(result)
        if value == register.value:
            return register  # Nothing changed, so a retry cannot apply anything twice.
        slot.undecided_attempts[counter] = Attempt(mark)
        for pending, reply in applied:
            pending.reply_by_attempt[counter] = reply
            pending.epoch = self.quorums.view.epoch
        return Register(value, with_mark(register.marks, self.node, counter, self.quorums.voters))

    def earlier_reply(self, pending: PendingOperation, history: Sequence[int]) -> bytes | None:
        """Return the reply that the operation got in one of the ballots in `history`, or None if it was in
        none.
        """
        return next(
            (pending.reply_by_attempt[counter] for counter in history if counter in pending.reply_by_attempt),
            None,
        )

    def undecidable(self, pending: PendingOperation, slot: Slot) -> bool:
        """Return True if it is impossible to tell whether a retried operation has already taken effect.

        A membership change may have dropped the register's record of this node's last change, or there may be
        too many undecided attempts.
        """
        return (
            pending.epoch < self.quorums.membership_since_epoch
            or len(slot.undecided_attempts) >= self.options.max_tries
        )

    def on_accepted(self, now_ns: int, sender: NodeId, items: Iterable[Accepted]) -> None:
        """Record an acceptor's acceptances, and finish the rounds whose values are now chosen."""
        slots = self.slots
        chosen: list[tuple[Slot, Proposer]] = []
        backlog = self.offers.backlogs.get(sender)
        unconfirmed = backlog.unconfirmed if backlog else {}
        for item in items:
            if unconfirmed.get(item.key) == item.counter:
                del unconfirmed[item.key]
            slot = slots.get(item.key)
            if (
                slot is not None
                and (proposer := slot.proposer) is not None
                and proposer.ballot[0] == item.counter
                and not proposer.chosen
                and proposer.accepted(sender, item.promised)
            ):
                chosen.append((slot, proposer))
        if chosen:
            self.finish(now_ns, chosen)

    def finish(self, now_ns: int, rounds: list[tuple[Slot, Proposer]]) -> None:
        """Complete rounds whose values are chosen, and reply to their operations."""
        ballots: list[tuple[bytes, Ballot]] = []
        skipped_prepares = 0
        for slot, proposer in rounds:
            key, ballot = slot.key, proposer.ballot
            if slot.in_tombstone_round:
                self.acceptors.known_chosen.put_highest([(key, ballot)])
                self.end_tombstone_round(now_ns, slot, ballot)
                continue
            ballots.append((key, ballot))
            skipped_prepares += slot.skipped_prepare
            if self.may_cache_promise(proposer):
                self.promise_cache.put(key, CachedPromise(proposer.following[0], ballot[0]))
            for pending, reply in slot.running:
                self.succeed(key, pending, reply, ballot)
            slot.running = []
            slot.undecided_attempts = {}
            slot.consecutive_conflicts = 0
            if slot.proposes_tombstone:
                self.collector.enqueue(now_ns, key, self.options.collect_ns)
            self.after_round(slot)
        self.acceptors.known_chosen.put_highest(ballots)
        self.outbox.announce_chosen(now_ns, ballots)
        self.report.count("rounds", len(rounds))
        if skipped_prepares:
            self.report.count("one_round_trip", skipped_prepares)
        if skipped_prepares < len(rounds):
            self.report.count("two_round_trips", len(rounds) - skipped_prepares)

    def may_cache_promise(self, proposer: Proposer) -> bool:
        """Return True if a quorum both accepted the value and promised the next ballot."""
        return proposer.holds_next()

    def succeed(self, key: bytes, pending: PendingOperation, reply: bytes, ballot: Ballot) -> None:
        """Complete a client operation, or a key migration, with a result from the chosen `ballot`."""
        if pending.abandoned or pending.is_repair:
            pending.abandoned = True  # Tells `Repairs` that the round has ended.
            return
        if pending.operation is None:
            self.reconfigurer.key_moved(key)
            return
        pending.reply_by_attempt = {}
        self.reply(pending, Answered(reply, token_after(pending.operation.token, key, ballot)))

    def reply(self, pending: PendingOperation, outcome: Outcome) -> None:
        """Send an operation's outcome to its client, unless the request has already timed out or been
        answered.
        """
        if self.pending_operations.pop(pending.request, None) is not None:
            self.outbox.effects.reply.append(Reply(pending.request, outcome))

    def after_round(self, slot: Slot) -> None:
        """Schedule the key's next round, or discard its proposer state if nothing is waiting."""
        slot.become_idle()
        if slot.waiting or slot.tombstone_round_wanted:
            self.ready_slots[slot.key] = slot
        elif self.slots.get(slot.key) is slot:
            del self.slots[slot.key]

    def end_tombstone_round(self, now_ns: int, slot: Slot, ballot: Ballot | None) -> None:
        """End the round that replicates a tombstone before its collection.

        `ballot` is the ballot that all acceptors hold. It is None if the round failed or was aborted, or if
        the value turned out not to be a tombstone.
        """
        slot.tombstone_round_wanted = slot.in_tombstone_round = False
        self.after_round(slot)
        self.collector.on_tombstone_replicated(now_ns, slot.key, ballot)

    # -- conflicts

    def on_conflict(self, now_ns: int, sender: NodeId, item: Conflict) -> None:
        """Advance our ballot counter past the promise that an acceptor reports, and abandon the round if it
        can no longer succeed.
        """
        if not self.common.observe_counter(sender, item, item.promise[0]):
            return
        slot = self.slots.get(item.key)
        if slot is None:
            return
        if item.clean:
            self.on_clean_conflict(slot, sender, item.counter)
        proposer = slot.proposer
        if proposer is not None and proposer.ballot[0] == item.counter:
            proposer.refuse(sender)
            if slot.in_tombstone_round or proposer.cannot_reach_quorum(self.quorums.voters):
                self.on_round_lost(now_ns, slot)

    def on_clean_conflict(self, slot: Slot, sender: NodeId, counter: int) -> None:
        """Record that `sender` never accepted our ballot `counter`. Discard that attempt if no
        acceptor did.
        """
        attempt = slot.undecided_attempts.get(counter)
        if attempt is None:
            return
        attempt.never_accepted_by[sender] = True
        if self.quorums.has_everyone(attempt.never_accepted_by):
            del slot.undecided_attempts[counter]
            for pending in itertools.chain(slot.waiting, (pending for pending, _ in slot.running)):
                pending.reply_by_attempt.pop(counter, None)

    def on_round_lost(self, now_ns: int, slot: Slot) -> None:
        """Requeue the operations of a round that lost to another ballot, and retry after a random backoff.

        A first loss in phase 1 is retried at once. A round that replicates a tombstone is ended instead.
        """
        self.report.count("conflicts")
        if slot.in_tombstone_round:
            self.end_tombstone_round(now_ns, slot, None)
            return
        # A first failure in phase 1 often only means that our counter was behind, so retry at once.
        too_low = slot.phase is PREPARE and slot.consecutive_conflicts == 0
        slot.consecutive_conflicts += 1
        slot.requeue()
        if too_low:
            self.after_round(slot)
            return
        self.report.count("backoffs")
        slot.phase = BACKOFF
        self.timers.arm(slot, now_ns + self.backoff_ns(slot.consecutive_conflicts))

    def backoff_ns(self, losses: int) -> int:
        """Return a random, exponentially growing backoff for duelling proposers ("Paxos Made Simple", 2.4).

        From the second conflict on it scales with the quorum RTT, so that the competitor can finish. The
        first conflict may only mean that another proposer wrote the key earlier.
        """
        options = self.options
        trip_ns = min(self.rtt.estimate()[0], options.retry_max_ns) if losses > 1 else 0
        min_ns = max(options.backoff_ns, trip_ns)
        max_ns = max(options.backoff_max_ns, min(BACKOFF_ROUNDS * trip_ns, options.retry_max_ns))
        longest = min(max_ns, min_ns << min(losses - 1, 32))
        return self.random.between(longest // 4, longest)

    def on_timer(self, now_ns: int, slot: Slot) -> None:
        """Handle a key's timer: end the backoff, or resend the request to acceptors that have not replied.

        A ballot that some acceptor has rejected is not resent, but given up for a new one. A round ends if
        nothing waits for it any more, or if it replicates a tombstone and has been resent too often.
        """
        if slot.phase is BACKOFF:
            slot.phase = IDLE
            self.ready_slots[slot.key] = slot
            return
        proposer = slot.proposer
        if proposer is None or slot.current_request is None:
            return
        if not slot.has_work():
            self.discard_slot(slot)
            return
        slot.resends += 1
        if slot.in_tombstone_round and slot.resends > MAX_COLLECT_RESENDS:
            self.end_tombstone_round(now_ns, slot, None)
            return
        responded = proposer.promises if slot.phase is PREPARE else proposer.promised_next
        missing = self.quorums.voters_except([*responded, *proposer.refused])
        if proposer.refused:
            # Some acceptors rejected the ballot, and the silent ones may be down. Allow those their usual
            # response time, then try a new ballot.
            more_ns = max(map(self.rtt.table.timeout_ns, missing), default=0) - slot.retry_interval_ns
            if slot.resends == 1 and more_ns > 0:
                self.timers.arm(slot, now_ns + min(more_ns, self.options.retry_max_ns))
            else:
                self.on_round_lost(now_ns, slot)
            return
        self.report.count("resends")
        if slot.resent is None or slot.resent[0] is not slot.current_request:
            slot.resent = slot.current_request, Resends(self.in_transit, now_ns - slot.retry_interval_ns)
        missing = [node for node in missing if slot.resent[1].allow(now_ns, node)]
        self.outbox.send(missing, slot.current_request)
        slot.retry_interval_ns = min(slot.retry_interval_ns * 2, self.options.retry_max_ns)
        self.timers.arm(slot, now_ns + slot.retry_interval_ns)

    # -- view changes and tombstone removal

    def on_view_change(self) -> None:
        """Requeue the client operations of all rounds, because responses from the old view no longer count.

        Tombstone rounds and key migrations are dropped. So are the cached promises, if the membership may
        have changed.
        """
        if self.quorums.membership_since_epoch == self.quorums.view.epoch:
            self.forget_promises()
        for slot in list(self.slots.values()):
            slot.tombstone_round_wanted = slot.in_tombstone_round = False
            slot.requeue()
            waiting = [pending for pending in slot.waiting if not pending.abandoned and pending.operation]
            slot.waiting.clear()
            slot.waiting.extend(waiting)
            slot.consecutive_conflicts = 0
            self.after_round(slot)

    def forget_promises(self) -> None:
        """Drop the cached promises, which came from quorums of the previous membership."""
        self.promise_cache.clear()

    def may_be_accepted(self, pending: PendingOperation) -> bool:
        """Return True if the operation is a write in an undecided attempt or in the current round."""
        if pending.operation is None or not pending.operation.writes:
            return False
        if pending.reply_by_attempt:
            return True
        slot = self.slots.get(pending.operation.key)
        return slot is not None and any(other is pending for other, _ in slot.running)

    def on_release(self, sender: NodeId, item: Release) -> Released | None:
        """Prepare for a tombstone's removal: advance our ballot counter past its ballot, and drop the key's
        cached promise.

        An undecided write blocks the removal, which would erase the only record of whether that write took
        effect.
        """
        if not self.common.observe_counter(sender, item, item.ballot[0]):
            return None
        self.promise_cache.pop(item.key)
        slot = self.slots.get(item.key)
        return Released(item.key, item.ballot, self.has_no_undecided_write(slot))

    def has_no_undecided_write(self, slot: Slot | None) -> bool:
        """Return True if this node has proposed no write of the slot's key whose outcome is still unknown."""
        return slot is None or not slot.undecided_attempts

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "". Only a sample of the keys is checked."""
        options, counter = self.options, self.counter.value
        if len(self.pending_operations) > options.max_waiting:
            return f"{len(self.pending_operations)} pending operations exceed max_waiting"
        if max(len(self.promise_cache), len(self.acceptors.known_chosen)) > options.max_cached:
            return (
                f"{len(self.promise_cache)} promises and {len(self.acceptors.known_chosen)} ballots "
                "are cached"
            )
        if self.unsent_requests:
            return "a phase has begun, but its request was not sent"
        if self.promise_cache and not self.quorums.active:
            return "promises are cached outside the view"
        for key, slot in itertools.islice(self.slots.items(), CHECK_SAMPLE_KEYS):
            if violation := slot.find_violation(self.node, counter) or self.acceptors.find_violation(key):
                return f"key {key!r}: {violation}"
        if not self.common.disk.synced:  # Check the recovered counter before a peer's message raises it.
            for _, name, _ in itertools.islice(self.common.disk.cells.walk(), CHECK_SAMPLE_KEYS):
                if name[:1] == CLIENT and (violation := self.acceptors.find_violation(name[1:])):
                    return f"key {name[1:]!r}: {violation}"
        for key, cached in self.promise_cache.latest(CHECK_SAMPLE_KEYS):
            if cached.following > counter:
                return f"key {key!r}: the promise {cached.following} is for a ballot that was never issued"
            if key in self.slots and self.slots[key].proposer is not None:
                return f"key {key!r}: a cached promise outlived the round that uses it"
        return ""
