"""Client operations, which a replica serves without contacting its peers.

An operation first waits until the replica has everything that its session has seen (Terry et al. 1994). Its
reply then waits until the data that it reveals is durable.
"""

from comity.protocols.gossip.broadcast import CausalBroadcast
from comity.protocols.gossip.pending_acks import PendingAcks, UnsyncedTurn
from comity.protocols.gossip.records import NODE_MASK
from comity.protocols.gossip.rollback import PeerWait
from comity.protocols.gossip.vectors import Counts, decode_token, dominates
from comity.replica import (
    CAUSAL,
    EVENTUAL,
    LINEARIZABLE,
    REASON_BUSY,
    REASON_INVALID,
    REASON_OVERLOADED,
    REASON_STOPPED,
    SEQUENTIAL,
    SESSION,
    Effects,
    KeyOperation,
    Outcome,
    Refused,
    Reply,
    RequestId,
    Unknown,
)
from comity.replica.registers import unsupported_level

LEVELS = (CAUSAL, SESSION, EVENTUAL)
"""The supported consistency levels."""
LEVEL_TOO_STRONG_MESSAGE = (
    "gossip cannot be {level}: each replica serves requests on its own, even during a partition (CAP "
    "theorem). Supported levels: causal, session, eventual. For {level}, use raft, paxos, chain or "
    "primary-backup"
)
NO_PEER_HEARD_MESSAGE = (
    "this replica may be an old copy, so it takes only writes at the level eventual until it reaches another"
)


class ClientRequests:
    """Executes the operations of this node's clients on the local state."""

    def __init__(
        self, broadcast: CausalBroadcast, pending_acks: PendingAcks, effects: Effects, rollback: PeerWait
    ) -> None:
        self.rollback = rollback
        self.broadcast, self.pending_acks, self.effects = broadcast, pending_acks, effects
        self.options, self.metadata, self.vector = broadcast.options, broadcast.metadata, broadcast.vector
        self.states, self.semantics, self.clock = broadcast.states, broadcast.semantics, broadcast.clock
        self.membership = broadcast.exchange.membership
        self.staging = broadcast.exchange.incoming.staging
        self.waiting_for_session: dict[RequestId, tuple[KeyOperation, Counts]] = {}
        """Operations waiting for this replica to catch up with their session tokens, in order of arrival."""
        self.recheck_waiting = False
        """Whether the replica has made progress that may unblock the operations waiting on their session
        tokens.
        """

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Execute a client operation, or queue it until this replica has caught up with its session token."""
        seen = decode_token(operation.token)
        if seen is None:
            detail = "the session token cannot be read: start a new session"
            self.reply(request, Refused(REASON_INVALID, detail))
        elif refused := self.validate(operation):
            self.reply(request, refused)
        elif self.can_execute(operation, seen):
            self.execute_now(now_ns, request, operation, seen)
        elif (waiting := len(self.waiting_for_session)) >= self.options.max_waiting:
            detail = f"{waiting} requests are waiting for this replica to catch up with their sessions"
            self.reply(request, Refused(REASON_OVERLOADED, detail))
        else:
            self.waiting_for_session[request] = (operation, seen)

    def validate(self, operation: KeyOperation) -> Refused | None:
        """Return the rejection for an operation that is invalid or cannot be admitted here, or None."""
        node, view = self.membership.node, self.metadata.view
        if operation.level in (LINEARIZABLE, SEQUENTIAL):
            return Refused(REASON_INVALID, LEVEL_TOO_STRONG_MESSAGE.format(level=operation.level))
        if operation.level not in LEVELS:
            return unsupported_level("gossip", operation.level, LEVELS)
        if operation.read_quorum > 1 or operation.write_quorum > 1:
            return Refused(REASON_INVALID, "gossip does not use quorums; use a quorum keyspace to set them")
        if view.epoch and node not in view.nodes:
            other = view.nodes[0] if view.nodes else 0
            return Refused(REASON_STOPPED, f"node {node} does not serve this keyspace", other)
        if self.rollback.rejects_writes and operation.writes and operation.level != EVENTUAL:
            return Refused(REASON_BUSY, NO_PEER_HEARD_MESSAGE)
        if len(self.pending_acks.unanswered) >= self.options.max_unanswered or (
            operation.writes and self.broadcast.deltas_bytes >= self.options.max_batch_bytes
        ):
            return Refused(REASON_OVERLOADED, "too many writes are waiting for the disk")
        return None

    def can_execute(self, operation: KeyOperation, seen: Counts) -> bool:
        """Return True if the replica is serving and has all writes in the session's version vector `seen`.

        Eventual reads can always execute. The key's committed parts of a transfer are merged first. A listing
        of keys begins with a read of the empty key, which waits for all parts.
        """
        is_merged = not self.staging.is_merging or (
            operation.key != b"" and self.staging.merge_key(operation.key)
        )
        if operation.level == EVENTUAL and not operation.writes:
            return True
        return is_merged and self.is_serving and self.session_covered(seen)

    @property
    def is_serving(self) -> bool:
        return self.membership.ready and not self.rollback.holds_clients

    def session_covered(self, seen: Counts) -> bool:
        """Return True if the writes in a session token have been delivered here, or are lost for good."""
        if dominates(self.vector, seen):
            return True
        # Once the view has settled, writes that only removed nodes had will never arrive.
        everyone = {node & NODE_MASK for node in self.metadata.view.everyone()}
        lacking = [origin for origin, count in seen.items() if self.vector.get(origin, 0) < count]
        gone = all(origin & NODE_MASK not in everyone for origin in lacking)
        return gone and self.membership.settled() == self.metadata.view.epoch

    def execute_waiting(self, now_ns: int) -> None:
        """Execute or reject the waiting operations that are no longer blocked, in order of arrival."""
        self.recheck_waiting = False
        for request, (operation, seen) in list(self.waiting_for_session.items()):
            if self.states.disk.cells.full:
                self.recheck_waiting = True  # Continue in the next turn.
                return
            if refused := self.validate(operation):
                del self.waiting_for_session[request]
                self.reply(request, refused)
            elif self.can_execute(operation, seen):
                del self.waiting_for_session[request]
                self.execute_now(now_ns, request, operation, seen)

    def execute_now(self, now_ns: int, request: RequestId, operation: KeyOperation, seen: Counts) -> None:
        """Apply an operation to the local state, and reply once the data behind the reply is durable."""
        metadata, key = self.metadata, operation.key
        now_ms = max(self.clock.context.wall_ms(), 0)
        if not operation.writes:
            reply = self.semantics.read(operation.payload, self.states.get_for_read(key), now_ms)
        else:
            state = self.states.get(key)
            delta, reply = self.semantics.mutate(
                operation.payload, state, metadata.origin, metadata.counter + 1, self.clock.next(), now_ms
            )
            if delta is not None:
                self.broadcast.write(now_ns, key, state, delta)
                self.reply_when_durable(self.pending_acks.open_turn, request, reply, seen, writes=True)
                return
        self.reply_when_durable(self.pending_acks.read_barrier(key), request, reply, seen, writes=False)

    def reply_when_durable(
        self, turn: UnsyncedTurn | None, request: RequestId, reply: bytes, seen: Counts, *, writes: bool
    ) -> None:
        """Send a client's reply once the writes of `turn` are durable, or immediately if `turn` is None."""
        if turn is None:
            self.reply(request, self.pending_acks.build_reply(reply, seen))
        else:
            self.pending_acks.hold_reply(turn, request, reply, seen, writes=writes)

    def abandon(self, request: RequestId) -> Refused | Unknown:
        """Time out a request.

        It is refused if it is known to have written nothing. Otherwise its outcome is unknown.
        """
        if self.waiting_for_session.pop(request, None) is not None:
            why = "this replica has not caught up with the session (the session's previous node has the data)"
            is_ready = self.is_serving and not self.staging.is_merging
            return Refused(REASON_BUSY, why if is_ready else "this replica is resynchronizing")
        writes = self.pending_acks.unanswered.pop(request, None)
        if writes is None:
            return Unknown("the reply is still pending")
        if writes:
            return Unknown("the write was applied locally but is not durable yet")
        return Refused(REASON_BUSY, "the requested data is not durable yet")

    def persisted(self, writes: int) -> None:
        """Send the replies that waited for the first `writes` write batches to be durable."""
        for request, reply, seen in self.pending_acks.persisted(writes):
            self.reply(request, self.pending_acks.build_reply(reply, seen))

    def fail_unanswered(self, reason: str) -> None:
        """Give up the replies that wait for the disk. Their outcome is unknown."""
        for request in self.pending_acks.unanswered:
            self.reply(request, Unknown(reason))
        self.pending_acks.unanswered.clear()

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """Reply to a local request."""
        self.effects.reply.append(Reply(request, outcome))
