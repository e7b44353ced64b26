"""Raft's rules for the common case, in few steps: a stable leader whose followers all have its whole log.

Each function does what the general methods of `RaftCore` would do in that case, and leaves the core in the
same state, but returns its output instead of queueing `Effects`. The caller must know that `is_stable` holds.
These functions keep it true; after any other call to the core it must be checked again.

A function that returns None has changed nothing, and its message must go to `RaftCore.receive`.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.elections import FOLLOWER, LEADER
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from comity.replica import NEVER, Committed, NodeId
from comity.replica.logged import COMMAND, REPLICATE, Entry

_match_of = attrgetter("match")


def is_stable(core: RaftCore) -> bool:
    """Return whether the other functions of this module apply to a replica.

    Its term is durable and has an entry, it has no pending output, and no change of leader or membership,
    catch-up or quiescence is under way.
    """
    elections, log, disk = core.elections, core.log, core.disk
    if (
        core.busy
        or core.quiescence.quiesced
        or log.last_term != elections.term
        or disk.synced < disk.hard_state_written
        or len(core.configurations.entries) > 1
    ):
        return False
    if elections.role is FOLLOWER:
        return elections.leader != 0 and log.matched == log.last and not core.incoming.installing
    if (
        elections.role is not LEADER
        or not core.may_serve_reads()
        or core.conf_change_pending
        or core.transfer.target
        or core.quiescence.proposal_round
    ):
        return False
    for peer in core.followers.peers:  # noqa: SIM110 - a generator would take twice as long
        if peer.state is not REPLICATE or peer.next <= log.last:
            return False
    return True


# -- the leader


def can_append(core: RaftCore) -> bool:
    """Return whether the whole log is committed, and flow control allows an Append to every follower."""
    followers = core.followers
    for peer in followers.peers:
        if peer.inflight and not followers.may_pipeline(peer):
            return False
    return not core.log.uncommitted_bytes


def append(core: RaftCore, now_ns: int, payload: bytes) -> tuple[bytes, Append]:
    """Append an entry, and return its WAL record and the message for all followers. Requires `can_append`."""
    log = core.log
    term, commit = log.last_term, log.commit
    entry = Entry(term, COMMAND, payload)
    record = log.write_one(entry)
    size_bytes, index = log.uncommitted_bytes, log.last
    sent = (index, size_bytes)
    for peer in core.followers.peers:
        peer.sent_ns = now_ns
        peer.next = index + 1
        peer.inflight.append(sent)
        peer.inflight_bytes += size_bytes
        peer.commit_sent = commit
    core.rounds.commit_deadline_ns = NEVER
    return record, Append(term, commit, term, commit, [entry])


def on_own_write(core: RaftCore) -> Sequence[Committed]:
    """Count the leader's log as durable to its end, and return the entries that this commits."""
    followers, log = core.followers, core.log
    followers.progress[core.node].match = log.all_persisted()
    if followers.peers and max(map(_match_of, followers.peers)) <= log.commit:
        return ()
    return commit_quorum_match(core)


def on_append_reply(
    core: RaftCore, now_ns: int, sender: NodeId, message: AppendReply
) -> Sequence[Committed] | None:
    """Count a follower's acknowledgement, and return the entries that it commits."""
    log, match = core.log, message.match
    peer = core.followers.progress.get(sender)
    if (
        peer is None
        or message.rejected
        or message.term != log.last_term
        or match > log.last
        or sender == core.node
    ):
        return None
    peer.last_contact_ns = now_ns
    return commit_quorum_match(core) if peer.on_ack(match) and match > log.commit else ()


def commit_quorum_match(core: RaftCore) -> Sequence[Committed]:
    """Commit the entries that are durable on a quorum. All uncommitted ones are of this term (5.4.2)."""
    index = core.quorum_match()
    return core.log.take_committed(index) if index > core.log.commit else ()


def on_heartbeat_reply(core: RaftCore, now_ns: int, sender: NodeId, message: HeartbeatReply) -> bool | None:
    """Count the acknowledgement of a heartbeat round. The outcomes of reads are queued as `Effects`."""
    peer = core.followers.progress.get(sender)
    if (
        peer is None
        or message.term != core.log.last_term
        or message.received < peer.match
        or message.quiet
        or sender == core.node
    ):
        return None
    core.on_heartbeat_reply(now_ns, sender, message)
    return True


def send_read_round(core: RaftCore, now_ns: int) -> None:
    """Do what `RaftCore.end_leader_turn` does if only reads are waiting. The output is queued as `Effects`."""
    rounds = core.rounds
    core.followers.has_pending_sends = False
    if not rounds.read_round and (rounds.waiting_reads or rounds.waiting_peer_reads):
        core.start_read_round(now_ns)
    if rounds.commit_deadline_ns != NEVER:
        rounds.announce_commit(now_ns, core.options.eager_commit)


# -- a follower


def on_append(core: RaftCore, now_ns: int, sender: NodeId, message: Append) -> bytes | None:
    """Append the one command entry with which the leader extends the log, and return its WAL record.

    The caller must acknowledge the entry once that is durable, and pass the commit index to `follow_commit`.
    """
    log, elections, entries = core.log, core.elections, message.entries
    if (
        len(entries) != 1
        or sender != elections.leader
        or message.previous_index != log.last
        or not message.term == message.previous_term == entries[0].term == log.last_term
        or entries[0].kind != COMMAND
    ):
        return None
    elections.on_leader_contact(now_ns)
    record = log.write_one(entries[0])
    log.matched = log.last
    return record


def on_heartbeat(core: RaftCore, now_ns: int, sender: NodeId, message: Heartbeat) -> HeartbeatReply | None:
    """Reset the election timer, and return the reply, which round 0 does not need.

    The caller must pass the commit index to `follow_commit`.
    """
    elections = core.elections
    if sender != elections.leader or message.term != elections.term or message.quiet:
        return None
    elections.on_leader_contact(now_ns)
    return HeartbeatReply(message.term, message.round, core.log.last)


def follow_commit(core: RaftCore, index: int) -> Sequence[Committed]:
    """Adopt the leader's commit index, and return the entries that this commits."""
    log = core.log
    if index > log.last:
        index = log.last
    return log.take_committed(index) if index > log.commit else ()
