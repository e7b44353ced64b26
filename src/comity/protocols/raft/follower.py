"""The rules of a Raft follower: log matching, commitment, snapshots and reads.

`RaftCore` checks the term of a leader's message before it passes the message on.
"""

from comity.protocols.raft.elections import FOLLOWER, Elections
from comity.protocols.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    ReadIndexReply,
)
from comity.protocols.raft.quiescence import Quiescence
from comity.protocols.raft.records import TermStarts
from comity.replica import NodeId
from comity.replica.logged import ReadIndexClient


class RaftFollower:
    """What a replica does while it follows a leader."""

    def __init__(self, elections: Elections, quiescence: Quiescence, read_index: ReadIndexClient) -> None:
        self.elections, self.quiescence, self.read_index = elections, quiescence, read_index
        self.configurations, self.incoming = elections.configurations, elections.incoming
        self.log, self.disk = elections.log, elections.disk
        self.acknowledgement_due = False
        """Whether to send an AppendReply at the end of this turn. One covers all Appends."""
        self.snapshot_starts: TermStarts = ()
        """The leader's terms, as sent with the snapshot that is arriving."""

    def on_append(self, sender: NodeId, message: Append) -> None:
        """Store the entries of an Append if it passes the consistency check (5.3, figure 2)."""
        log, previous = self.log, message.previous_index
        if previous < log.base:
            log.check_compacted(message)
        if not log.holds(previous, message.previous_term):
            # The hint lets the leader skip a whole term per probe.
            hint = log.hint(previous, message.previous_term)
            self.disk.send(sender, AppendReply(self.elections.term, 0, previous, *hint))
            return
        if first := log.take_over(previous, message.entries):
            self.configurations.reload_from(log, first)
        log.matched = max(log.matched, previous + len(message.entries))
        self.acknowledgement_due = True
        self.follow_commit(message.commit)

    def committable_index(self, leader_commit: int) -> int:
        """Return the leader's commit index, capped at the prefix known to match the leader's log."""
        return min(leader_commit, self.log.matched)

    def follow_commit(self, leader_commit: int) -> None:
        """Commit the log, and any configurations in it, as far as the leader's commit index allows."""
        index = self.committable_index(leader_commit)
        # Nothing may be applied while a snapshot is replacing the state machine.
        if index > self.log.commit and not self.incoming.installing:
            self.log.commit_to(index)
            self.configurations.commit_to(index)

    def end_turn(self, now_ns: int) -> None:
        """Acknowledge this turn's Appends, and send one ReadIndex for the waiting reads."""
        elections = self.elections
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if elections.leader and elections.role is FOLLOWER:
                self.acknowledge(elections.leader, AppendReply(elections.term, self.log.matched))
        if self.read_index.waiting_reads and elections.leader:
            self.quiescence.end(now_ns)
            self.read_index.send_batch(now_ns, elections.term, elections.leader)

    def acknowledge(self, leader: NodeId, reply: AppendReply) -> None:
        """Send `reply` once the entries that it acknowledges are durable."""
        self.disk.acknowledge(leader, reply)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Adopt the commit index, and acknowledge the heartbeat round."""
        self.follow_commit(message.commit)
        # Round 0 is only a commit notice and needs no reply.
        if message.round:
            quiet = message.quiet and self.quiescence.on_proposal(now_ns, message.commit)
            self.disk.send(sender, HeartbeatReply(message.term, message.round, self.log.matched, quiet))

    def may_read_at(self, index: int) -> bool:
        """Return False if the leader's read index shows that it has another history.

        The entry at a read index always has the leader's term. The index can arrive before the Append that
        shows the contradiction.
        """
        return not self.log.conflicts_with(index, self.elections.term)

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Complete or reject the in-flight batch of reads. Replies for earlier batches are ignored."""
        if message.number != self.read_index.batch_id or not self.read_index.inflight:
            return
        if message.refused or message.term < self.elections.term:
            self.read_index.reject_all("the leader is gone")
        elif not self.may_read_at(message.index):
            self.read_index.reject_all("the leader has another history")
        elif sender == self.elections.leader:
            self.follow_commit(message.index)
            self.read_index.on_reply(now_ns, message.index)

    def on_snapshot_chunk(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Have the node stage a chunk, unless the snapshot holds nothing new."""
        self.log.check_entry(message.index, message.last_term)
        if self.elections.committed_terms.are_missing_from(message.starts):
            raise self.disk.history.contradicted(f"snapshot {message.index} lacks committed entries")
        if message.index <= self.log.commit:
            self.acknowledgement_due = True  # Report our position, so that the leader stops.
        elif not self.incoming.installing:
            self.snapshot_starts = message.starts
            self.incoming.stage(now_ns, sender, message)

    def on_snapshot_installed(self, index: int) -> None:
        """Reset the log and membership to the snapshot just installed (figure 13, steps 6 to 8)."""
        arrived, log = self.incoming.on_installed(index), self.log
        log.install(index, arrived.term)
        log.matched = max(log.matched, index)
        log.write_base()
        self.elections.committed_terms.adopt(self.snapshot_starts)
        self.configurations.install(index, arrived.members)
        self.configurations.reload_from(log, index + 1)
        self.acknowledgement_due = True
