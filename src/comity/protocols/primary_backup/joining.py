"""Who counts beside the members of a view, and who may become one (Vertical Paxos 2009, state transfer)."""

from __future__ import annotations

from comity.protocols.primary_backup.loss import Losses
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.view_state import ViewState
from comity.replica import NodeId
from comity.replica.logged import REPLICATE, Progress, Replicator


class Joining:
    """The replicas that a primary waits for, and the joining ones that it declares caught up."""

    def __init__(
        self, options: PrimaryBackupOptions, adopted: ViewState, followers: Replicator, losses: Losses
    ) -> None:
        self.options, self.adopted, self.followers, self.losses = options, adopted, followers, losses
        self.log = followers.log
        self.deciding: tuple[Progress, ...] = ()
        """The others that count."""
        self.declared: tuple[NodeId, ...] = ()
        """Joining nodes that hold every committed entry and count, until the view changes."""
        self.settled_commit = 0
        """The commit index as of the last heartbeat."""

    def counting(self) -> set[NodeId]:
        """Who counts: the members of the view, and the joining nodes that were counted once."""
        return {*self.adopted.view.nodes, *self.adopted.counted}

    def choose(self) -> None:
        """The view is another, or another replica counts."""
        counting = self.counting()
        self.deciding = tuple(peer for peer in self.followers.peers if peer.node in counting)
        self.losses.count(self.deciding)

    def may_count(self, peer: Progress) -> bool:
        """Whether a joining replica is so near that waiting for it is short."""
        return peer.state is REPLICATE and self.log.last - peer.match <= self.options.join_lag_entries

    def is_level(self, peer: Progress) -> bool:
        """Whether a replica holds every committed entry. With async, which never waits for it: what was
        committed at the last heartbeat, and all but as much as may be lost."""
        if self.options.sync:
            return peer.match >= self.log.commit
        return peer.match >= self.settled_commit and not self.losses.too_much(peer.match)

    def consider(self, now_ns: int) -> None:
        """Count a joining replica, then declare it, once it is level and it is durable that it counts. Not
        before this primary has committed something: until then it may not know all that is."""
        adopted, disk = self.adopted, self.log.disk
        if self.log.commit < adopted.first_index:
            return
        for node in adopted.view.joining:
            peer = self.followers.progress.get(node)
            if peer is None or node in self.declared:
                continue
            if node not in adopted.counted:
                if not self.may_count(peer):
                    continue
                adopted.count(node)
                self.choose()
                disk.history.remember("counts", now_ns, node, peer.match)
            if disk.hard_state_durable() and self.is_level(peer):
                self.declared = (*self.declared, node)
                disk.history.remember("caught up", now_ns, node, peer.match, self.log.commit)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        commit, held = self.log.commit, self.losses.secured_match(self.deciding)
        if self.options.sync and commit >= self.adopted.first_index:
            behind = [peer.node for peer in self.deciding if peer.match < commit and not peer.retracted]
            if any(node in self.adopted.view.nodes or node in self.declared for node in behind):
                return f"replicas {behind} count and lack what is committed (up to {commit})"
        if not set(self.declared) <= set(self.adopted.counted):
            return "a joining replica is declared and does not count"
        return "" if self.losses.secured == held else f"the backups hold {held}, not {self.losses.secured}"
