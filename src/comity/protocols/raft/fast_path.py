"""Decides when a step of the fast path applies: a stable leader replicates one entry at a time.

This module has no safety rule of its own. It asks the methods that the general path asks: `Elections.leads`
and `follows` about terms, `DurableLog.ends_with` about log matching, and each role's `committable_index`
about commitment. Its methods return their output instead of queueing `Effects`.

The caller must know that `is_stable` holds. These methods keep it true; after any other call to the core it
must be checked again. A method that returns None has changed nothing, and its message must go to
`RaftCore.receive`.
"""

from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.elections import FOLLOWER, LEADER
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from comity.replica import NEVER, NodeId
from comity.replica.logged import COMMAND, REPLICATE, Entry


def is_stable(core: RaftCore) -> bool:
    """Return whether the classes of this module apply to a replica.

    Its term is durable, has an entry, and needs no record in `CommittedTerms`. It has no pending output, and
    no change of leader or membership, catch-up or quiescence is under way. A leader has at most one
    uncommitted entry.
    """
    elections, log, disk = core.elections, core.log, core.disk
    if (
        core.busy
        or core.quiescence.quiesced
        or log.last_term != elections.term
        or (core.committed_terms.latest_term != elections.term and core.committed_terms.is_active())
        or disk.synced < disk.hard_state_written
        or len(core.configurations.entries) > 1
    ):
        return False
    if elections.role is FOLLOWER:
        return elections.leader != 0 and log.matched == log.last and not core.incoming.installing
    if (
        elections.role is not LEADER
        or not core.as_leader.may_serve_reads()
        or log.last > log.commit + 1
        or core.as_leader.conf_change_pending
        or core.members.outgoing
        or core.node not in core.members.voters
        or core.as_leader.transfer.target
        or core.quiescence.proposal_round
    ):
        return False
    for peer in core.followers.peers:  # noqa: SIM110 - a generator would take twice as long
        if peer.state is not REPLICATE or peer.next <= log.last:
            return False
    return True


class StableLeader:
    """The steps of a leader. An instance is valid for as long as `is_stable` holds without interruption."""

    __slots__ = ("core", "elections", "log", "peers", "progress", "role", "rounds")

    def __init__(self, core: RaftCore) -> None:
        self.core, self.role, self.elections, self.log = core, core.as_leader, core.elections, core.log
        self.peers, self.rounds = core.followers.peers, core.rounds
        self.progress = {peer.node: peer for peer in self.peers}

    def only_awaits_ack(self, node: NodeId) -> bool:
        """Return whether an acknowledgement by `node`, which may be this one, can have no other effect than
        to commit commands. If so, `on_append_reply` applies even without `is_stable`.
        """
        peer, role = self.progress.get(node), self.role
        return (
            self.peers is role.followers.peers
            and self.elections.role is LEADER
            and (peer is None or (peer.state is REPLICATE and peer.next > self.log.last))
            and not (role.conf_change_pending or role.transfer.target)
        )

    def can_append(self) -> bool:
        """Return whether the whole log is committed, and flow control allows an Append to every follower."""
        for peer in self.peers:
            if peer.inflight and not self.core.followers.may_pipeline(peer):
                return False
        return not self.log.uncommitted_bytes

    def append(self, now_ns: int, payload: bytes) -> tuple[bytes, Append]:
        """Append an entry, and return its WAL record and the message for all followers. Requires
        `can_append`.
        """
        log, term = self.log, self.elections.term
        commit, entry = log.commit, Entry(term, COMMAND, payload)
        record = log.write_one(entry)
        for peer in self.peers:
            peer.on_append_sent(log.last, log.uncommitted_bytes, now_ns)
            peer.commit_sent = commit
        self.rounds.commit_deadline_ns = NEVER
        return record, Append(term, commit, term, commit, [entry])

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> int | None:
        """Count a follower's acknowledgement of new entries. Return the index to commit, or 0."""
        peer, match = self.progress.get(sender), message.match
        if (
            peer is None
            or message.rejected
            or not peer.match < match <= self.log.last
            or not self.elections.leads(message.term)
        ):
            return None
        peer.last_contact_ns = now_ns
        peer.on_ack(match)
        return self.role.committable_index() if match > self.log.commit else 0

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> bool | None:
        """Count the acknowledgement of a heartbeat round. The outcomes of reads are queued as `Effects`."""
        peer = self.progress.get(sender)
        if (
            peer is None
            or message.term != self.elections.term
            or message.received < peer.match
            or message.quiet
        ):
            return None
        self.role.on_heartbeat_reply(now_ns, sender, message)
        return True

    def send_read_round(self, now_ns: int) -> None:
        """Send what is pending if no entry is. The output is queued as `Effects`."""
        self.core.followers.has_pending_sends = False
        self.role.start_read_round(now_ns)
        if self.rounds.commit_deadline_ns != NEVER:
            self.rounds.announce_commit(now_ns, self.core.options.eager_commit)


class StableFollower:
    """The steps of a follower. Of `is_stable`, they need only that it is awake and has queued no record.

    After a message was accepted, the caller must follow its commit index.
    """

    __slots__ = ("elections", "log")

    def __init__(self, core: RaftCore) -> None:
        self.elections, self.log = core.elections, core.log

    def on_append(self, sender: NodeId, message: Append) -> bytes | None:
        """Append the one new command with which the leader extends the log, and return its WAL record. The
        caller must record the contact with the leader, and acknowledge the entry once it is durable.
        """
        try:
            (entry,) = message.entries
        except ValueError:
            return None
        log = self.log
        if not (
            entry.kind == COMMAND
            and entry.term == message.term
            and message.commit <= log.last
            and self.elections.follows(sender, message.term)
            and log.ends_with(message.previous_index, message.previous_term)
        ):
            return None
        log.matched = log.last + 1
        return log.write_one(entry)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> HeartbeatReply | None:
        """Reset the election timer, and return the reply, which round 0 does not need."""
        if message.quiet or not self.elections.follows(sender, message.term):
            return None
        self.elections.on_leader_contact(now_ns)
        return HeartbeatReply(message.term, message.round, self.log.matched)
