"""Raft's rules for the common case: a stable leader that replicates one entry at a time to all followers.

Each function does what the general methods of `RaftCore` would do in that case, and leaves the core in the
same state, but returns its output instead of queueing `Effects`. The caller must know that `is_stable` holds.
These functions keep it true; after any other call to the core it must be checked again.

A function that returns None has changed nothing, and its message must go to `RaftCore.receive`.
"""

from __future__ import annotations

from operator import attrgetter

from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.elections import FOLLOWER, LEADER
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from comity.replica import NEVER, NodeId
from comity.replica.logged import COMMAND, REPLICATE, Entry

_match_of = attrgetter("match")


def is_stable(core: RaftCore) -> bool:
    """Return whether the other functions of this module apply to a replica.

    Its term is durable and has an entry, it has no pending output, and no change of leader or membership,
    catch-up or quiescence is under way. A leader has at most one uncommitted entry.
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
        or log.last > log.commit + 1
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
    for peer in core.followers.peers:
        if peer.inflight and not core.followers.may_pipeline(peer):
            return False
    return not core.log.uncommitted_bytes


def append(core: RaftCore, now_ns: int, payload: bytes) -> tuple[bytes, Append]:
    """Append an entry, and return its WAL record and the message for all followers. Requires `can_append`."""
    log = core.log
    term, commit = log.last_term, log.commit
    entry = Entry(term, COMMAND, payload)
    record = log.write_one(entry)
    sent = (log.last, log.uncommitted_bytes)
    for peer in core.followers.peers:
        peer.sent_ns = now_ns
        peer.next = commit + 2
        peer.inflight.append(sent)
        peer.inflight_bytes += log.uncommitted_bytes
        peer.commit_sent = commit
    core.rounds.commit_deadline_ns = NEVER
    return record, Append(term, commit, term, commit, [entry])


def on_own_write(core: RaftCore) -> bool:
    """Count the leader's copy of the last entry as durable. Return whether that entry can be committed."""
    followers, log = core.followers, core.log
    followers.progress[core.node].match = last = log.all_persisted()
    may_have_quorum = last in map(_match_of, followers.peers) or not followers.peers
    return may_have_quorum and core.quorum_match() > log.commit


def on_append_reply(core: RaftCore, now_ns: int, sender: NodeId, message: AppendReply) -> bool | None:
    """Count a follower's acknowledgement of the oldest Append in flight to it. Return whether the last entry
    can be committed now. It is of this term, so counting replicas suffices (5.4.2).
    """
    peer, match = core.followers.progress.get(sender), message.match
    if not (peer and peer.inflight and peer.inflight[0][0] == match):
        return None
    if message.rejected or message.term != core.elections.term:
        return None
    peer.inflight_bytes -= peer.inflight.popleft()[1]
    peer.last_contact_ns = now_ns
    peer.match = match
    return match > core.log.commit and core.quorum_match() == match


def on_heartbeat_reply(core: RaftCore, now_ns: int, sender: NodeId, message: HeartbeatReply) -> bool | None:
    """Count the acknowledgement of a heartbeat round. The outcomes of reads are queued as `Effects`."""
    peer = core.followers.progress.get(sender)
    if (
        peer is None
        or message.term != core.elections.term
        or message.received < peer.match
        or message.quiet
        or sender == core.node
    ):
        return None
    core.on_heartbeat_reply(now_ns, sender, message)
    return True


def send_read_round(core: RaftCore, now_ns: int) -> None:
    """Do what `RaftCore.end_leader_turn` does if only reads wait. The output is queued as `Effects`."""
    rounds = core.rounds
    core.followers.has_pending_sends = False
    if not rounds.read_round and (rounds.waiting_reads or rounds.waiting_peer_reads):
        core.start_read_round(now_ns)
    if rounds.commit_deadline_ns != NEVER:
        rounds.announce_commit(now_ns, core.options.eager_commit)


# -- a follower. The caller then commits the next entry if the message's commit index is higher.


def on_append(core: RaftCore, now_ns: int, sender: NodeId, message: Append) -> bytes | None:
    """Append the one command with which the leader extends the log, and return its WAL record. The caller
    must acknowledge the entry once that is durable.
    """
    log, entries = core.log, message.entries
    if (
        len(entries) != 1
        or sender != core.elections.leader
        or message.previous_index != log.last
        or message.commit > log.commit + 1
    ):
        return None
    (entry,), term = entries, log.last_term
    if message.term != term or message.previous_term != term or entry.term != term or entry.kind != COMMAND:
        return None
    core.elections.on_leader_contact(now_ns)
    log.matched += 1
    return log.write_one(entry)


def on_heartbeat(core: RaftCore, now_ns: int, sender: NodeId, message: Heartbeat) -> HeartbeatReply | None:
    """Reset the election timer, and return the reply, which round 0 does not need."""
    elections, log = core.elections, core.log
    if (
        sender != elections.leader
        or message.term != elections.term
        or message.quiet
        or message.commit > log.commit + 1
        or message.commit > log.last
    ):
        return None
    elections.on_leader_contact(now_ns)
    return HeartbeatReply(message.term, message.round, log.last)
