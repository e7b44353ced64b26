"""The promotion of joining nodes by a primary (state transfer in Vertical Paxos, 2009)."""

from comity.protocols.primary_backup.loss import LossTracker
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.view_state import ViewState
from comity.replica import NodeId
from comity.replica.logged import Progress, Replicator


class Joining:
    """A primary's record of the backups that commits wait for, and of the joining nodes that it has declared
    caught up.
    """

    def __init__(
        self, options: PrimaryBackupOptions, adopted: ViewState, followers: Replicator, losses: LossTracker
    ) -> None:
        self.options, self.view_state, self.followers, self.losses = options, adopted, followers, losses
        self.log = followers.log
        self.required_backups: tuple[Progress, ...] = ()
        """The backups that sync commits wait for: the other members, and the joining nodes that have come
        within `join_lag_entries` of the primary.
        """
        self.declared_caught_up: tuple[NodeId, ...] = ()
        """The joining nodes reported as caught up in this view."""
        self.commit_at_last_heartbeat = 0
        """The commit index as of the last heartbeat."""

    def required_nodes(self) -> set[NodeId]:
        """Return the view's members, and the joining nodes that are required for commits."""
        return {*self.view_state.view.nodes, *self.view_state.required_joiners}

    def update_required(self) -> None:
        """Recompute the backups required for commits, after a view change or after adding a joining node."""
        counting = self.required_nodes()
        self.required_backups = tuple(peer for peer in self.followers.peers if peer.node in counting)
        self.losses.update(self.required_backups)

    def may_require_for_commits(self, peer: Progress) -> bool:
        """Return True if a joining node lags so little that commits can start to wait for it."""
        return peer.is_near(self.log.last - self.options.join_lag_entries)

    def is_caught_up(self, peer: Progress) -> bool:
        """Return True if `peer` holds every committed entry.

        Async commits never wait for it, so in that mode it needs only the entries committed as of the last
        heartbeat or to keep pace, and a lag within the loss limit.
        """
        if self.options.sync:
            return peer.match >= self.log.commit
        is_near = peer.match >= self.commit_at_last_heartbeat or peer.pace.is_kept
        return is_near and not self.losses.exceeds_limit(peer.match)

    def advance(self, now_ns: int) -> None:
        """Move the joining nodes toward membership.

        A node that lags little becomes required for commits. It is declared caught up once that decision is
        durable and the node has the committed entries.
        """
        adopted, disk = self.view_state, self.log.disk
        # Until an entry of this term commits, the commit index may be too low to compare against.
        if self.log.commit < adopted.first_index:
            return
        for node in adopted.view.joining:
            peer = self.followers.progress.get(node)
            if peer is None or node in self.declared_caught_up:
                continue
            if node not in adopted.required_joiners:
                if not self.may_require_for_commits(peer):
                    continue
                adopted.require_for_commits(node)
                self.update_required()
                disk.history.remember("counts", now_ns, node, peer.match)
            if disk.hard_state_durable() and self.is_caught_up(peer):
                self.declared_caught_up = (*self.declared_caught_up, node)
                disk.history.remember("caught up", now_ns, node, peer.match, self.log.commit)

    def find_violation(self) -> str:
        """Describe a violated invariant of the required backups, or return ""."""
        commit, held = self.log.commit, self.losses.replicated_match(self.required_backups)
        if self.options.sync and commit >= self.view_state.first_index:
            behind = [
                peer.node
                for peer in self.required_backups
                if peer.match < commit and not peer.has_lost_entries
            ]
            if any(node in self.view_state.view.nodes or node in self.declared_caught_up for node in behind):
                return f"replicas {behind} are required but lack committed entries (up to {commit})"
        if not set(self.declared_caught_up) <= set(self.view_state.required_joiners):
            return "a joining replica is declared caught up but not counted"
        return (
            ""
            if self.losses.replicated_index == held
            else f"the replicated index is {self.losses.replicated_index}, but should be {held}"
        )
