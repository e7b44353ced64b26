"""How far a chain replica's log is matched and committed (van Renesse & Schneider 2004, section 3).

The tail commits what it has stored. The commit index then travels up the chain in acknowledgements.
"""

from comity.protocols.chain.messages import AppendReply
from comity.protocols.chain.position import Chain
from comity.replica.logged import IncomingSnapshot, Replicator


class Commits:
    """A replica's match and commit indexes, and the acknowledgement that reports them to its predecessor."""

    def __init__(self, chain: Chain, followers: Replicator, incoming: IncomingSnapshot) -> None:
        self.chain, self.followers, self.incoming = chain, followers, incoming
        self.log, self.disk = followers.log, followers.disk
        self.reported_commit = 0
        """The highest commit index that peers have reported. Its entries may not be matched or
        durable here.
        """
        self.acknowledgement_due = False
        """Whether to send the predecessor an AppendReply at the end of this turn."""
        self.min_commit = 0
        """Tail only: the highest index that this replica may have reported as committed before a restart."""
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Trust only the part of the log that is known to match the head's in the current epoch."""
        self.log.matched, self.min_commit = self.recovered_match(), 0

    def has_epoch_entry(self) -> bool:
        """Return True if the log has an entry of the current epoch, and thus all earlier epochs' commits."""
        return self.chain.epoch > 0 and self.log.last_term == self.chain.epoch

    def recovered_match(self) -> int:
        """Return the index up to which the log is known to match the head's, after a restart or view change.

        Entries of the current epoch were accepted only after a match. Without any, only committed ones count.
        """
        return self.log.last if self.has_epoch_entry() else self.log.commit

    def own_match(self) -> int:
        """Return the highest index that is durable here and known to match the head's log.

        Nothing beyond it is acknowledged, forwarded or committed.
        """
        return min(self.log.matched, self.log.durable)

    def committable_index(self) -> int:
        """Return the highest index that is durable here and on all joining nodes required for commits.

        On the tail, such an index is durable on the whole chain.
        """
        progress = self.followers.progress
        matches = [progress[node].match if node in progress else 0 for node in self.chain.required_joiners]
        return min([self.own_match(), *matches])

    def advance_commit(self) -> None:
        """Tail only: advance the commit index, unless it must wait for a snapshot or for the view's fsync."""
        if self.incoming.installing or not self.disk.hard_state_durable():
            return
        index = self.committable_index()
        # Under continuous writes a joining node holds every committed entry only if the tail waits for it.
        for peer in self.followers.peers:
            if peer.pace.is_kept:
                index = min(index, peer.match)
        if index > self.log.commit:
            self.commit_to(index)

    def commit_to(self, index: int) -> None:
        """Commit up to `index`, and schedule an acknowledgement that carries it up the chain."""
        self.log.commit_to(index)
        self.followers.has_pending_sends = self.acknowledgement_due = True

    def acknowledge(self) -> None:
        """Send the predecessor this replica's match and commit indexes."""
        self.acknowledgement_due = False
        if predecessor := self.chain.position.predecessor:
            reply = AppendReply(self.chain.epoch, self.own_match(), self.log.commit)
            self.disk.acknowledge(predecessor, reply, is_durable=True)

    def learn_commit(self, index: int) -> None:
        """Adopt a peer's commit index, capped at the end of our log, and commit as far as possible."""
        self.reported_commit = max(self.reported_commit, min(index, self.log.last))
        self.follow_commit()

    def follow_commit(self) -> None:
        """Commit up to the reported commit index, as far as the log is matched and durable here."""
        index = min(self.reported_commit, self.own_match())
        if index > self.log.commit and not self.incoming.installing:
            self.commit_to(index)

    def knows_commit(self) -> bool:
        """Return True if this is the tail and its commit index covers everything ever committed.

        The index must be in this epoch, and no lower than any that the tail may have reported before a
        restart.
        """
        chain, commit = self.chain, self.log.commit
        return chain.position.is_tail and commit >= self.min_commit and self.log.term(commit) == chain.epoch
