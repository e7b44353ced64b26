"""Raft's rules for the common case: a stable leader that replicates one entry at a time to all followers.

Each method does what the general methods of `RaftCore` would do in that case, and leaves the core in the
same state, but returns its output instead of queueing `Effects`. The caller must know that `is_stable` holds.
These methods keep it true; after any other call to the core it must be checked again.

A method that returns None has changed nothing, and its message must go to `RaftCore.receive`.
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
    """Return whether the classes of this module apply to a replica.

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
        or core.members.outgoing
        or core.node not in core.members.voters
        or core.transfer.target
        or core.quiescence.proposal_round
    ):
        return False
    for peer in core.followers.peers:  # noqa: SIM110 - a generator would take twice as long
        if peer.state is not REPLICATE or peer.next <= log.last:
            return False
    return True


class StableLeader:
    """The rules of a leader. An instance is valid for as long as `is_stable` holds without interruption."""

    __slots__ = (
        "_quorum_position",
        "_voters",
        "core",
        "is_only_voter",
        "log",
        "own",
        "peers",
        "progress",
        "rounds",
        "term",
    )

    def __init__(self, core: RaftCore) -> None:
        self.core, self.log, self.term = core, core.log, core.elections.term
        self.peers, self.progress = core.followers.peers, core.followers.progress
        self.own, self.rounds = self.progress[core.node], core.rounds
        self._voters = [self.progress[node] for node in core.members.voters]
        self.is_only_voter = len(self._voters) == 1
        self._quorum_position = (len(self._voters) - 1) // 2
        """The position of the highest index that a majority has reached, among the sorted match indexes."""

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
        log, term = self.log, self.term
        commit, entry = log.commit, Entry(term, COMMAND, payload)
        record = log.write_one(entry)
        size_bytes, following = log.uncommitted_bytes, commit + 2
        sent = (log.last, size_bytes)
        for peer in self.peers:
            peer.sent_ns = now_ns
            peer.next = following
            peer.inflight.append(sent)
            peer.inflight_bytes += size_bytes
            peer.commit_sent = commit
        self.rounds.commit_deadline_ns = NEVER
        return record, Append(term, commit, term, commit, [entry])

    def on_own_write(self) -> None:
        """Count the leader's copy of the last entry as durable."""
        self.log.all_persisted()
        self.own.match = self.log.last

    def can_commit(self) -> bool:
        """Return whether the last entry is uncommitted, and durable on a majority."""
        return bool(sorted(map(_match_of, self._voters))[self._quorum_position] > self.log.commit)

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> bool | None:
        """Count a follower's acknowledgement of Appends in flight to it. Return whether the last
        entry can be committed now. It is of this term, so counting replicas suffices (5.4.2).
        """
        try:
            peer = self.progress[sender]
            index, size_bytes = peer.inflight[0]
        except LookupError:
            return None
        if message.rejected or message.term != self.term:
            return None
        if message.match == index:
            peer.inflight.popleft()
            peer.inflight_bytes -= size_bytes
            peer.match = index
        elif index < message.match <= self.log.last:
            peer.on_ack(index := message.match)
        else:
            return None
        peer.last_contact_ns = now_ns
        return (
            index > self.log.commit and sorted(map(_match_of, self._voters))[self._quorum_position] == index
        )

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> bool | None:
        """Count the acknowledgement of a heartbeat round. The outcomes of reads are queued as `Effects`."""
        peer = self.progress.get(sender)
        if (
            peer is None
            or peer is self.own
            or message.term != self.term
            or message.received < peer.match
            or message.quiet
        ):
            return None
        self.core.on_heartbeat_reply(now_ns, sender, message)
        return True

    def send_read_round(self, now_ns: int) -> None:
        """Do what `RaftCore.end_leader_turn` does if only reads wait. The output is queued as `Effects`."""
        core, rounds = self.core, self.rounds
        core.followers.has_pending_sends = False
        if not rounds.read_round and (rounds.waiting_reads or rounds.waiting_peer_reads):
            core.start_read_round(now_ns)
        if rounds.commit_deadline_ns != NEVER:
            rounds.announce_commit(now_ns, core.options.eager_commit)


class StableFollower:
    """The rules of a follower. An instance is valid for as long as `is_stable` holds without interruption.

    After a message was accepted, the caller must commit the next entry if its commit index is higher.
    """

    __slots__ = ("elections", "leader", "log", "term")

    def __init__(self, core: RaftCore) -> None:
        self.elections, self.log = core.elections, core.log
        self.leader, self.term = core.elections.leader, core.elections.term

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> bytes | None:
        """Append the one command with which the leader extends the log, and return its WAL record. The caller
        must acknowledge the entry once that is durable.
        """
        try:
            (entry,) = message.entries
        except ValueError:
            return None
        log, term = self.log, self.term
        if not (
            message.term == term
            and message.previous_term == term
            and entry.term == term
            and entry.kind == COMMAND
            and sender == self.leader
            and message.previous_index == log.last
            and message.commit <= log.commit + 1
        ):
            return None
        self.elections.on_leader_contact(now_ns)
        log.matched += 1
        return log.write_one(entry)

    def on_appends(self, now_ns: int, sender: NodeId, messages: list[Append]) -> list[bytes]:
        """Do what `on_append` does for all of these consecutive messages, or for none. The caller must then
        commit up to their highest commit index.
        """
        log, term = self.log, self.term
        for previous, message in enumerate(messages, log.last):
            if not (
                len(message.entries) == 1
                and message.term == message.previous_term == message.entries[0].term == term
                and message.entries[0].kind == COMMAND
                and sender == self.leader
                and message.commit <= message.previous_index == previous
            ):
                return []
        self.elections.on_leader_contact(now_ns)
        log.matched += len(messages)
        return [log.write_one(message.entries[0]) for message in messages]

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> HeartbeatReply | None:
        """Reset the election timer, and return the reply, which round 0 does not need."""
        log = self.log
        if (
            sender != self.leader
            or message.term != self.term
            or message.quiet
            or message.commit > log.commit + 1
            or message.commit > log.last
        ):
            return None
        self.elections.on_leader_contact(now_ns)
        return HeartbeatReply(message.term, message.round, log.last)
