"""Paxos quorums: a majority of the view, and also of the outgoing nodes during a membership change."""

from collections.abc import Collection

from comity.replica import NodeId, View


def majority(voters: Collection[NodeId], nodes: Collection[NodeId]) -> bool:
    """Return True if `nodes` includes more than half of `voters`. Always False without voters."""
    found = 0
    for voter in voters:
        if voter in nodes:
            found += 1
    return found * 2 > len(voters)


def is_quorum(view: View, nodes: Collection[NodeId]) -> bool:
    """Return True if `nodes` is a quorum of `view` (CASPaxos, section 2.3).

    As in Raft's joint consensus, a joint quorum intersects every quorum of the previous and the next view.
    """
    return majority(view.nodes, nodes) and (not view.outgoing or majority(view.outgoing, nodes))


class QuorumConfig:
    """The replicas that act as acceptors and proposers in the current view."""

    def __init__(self, node: NodeId, view: View) -> None:
        self.node = node
        self.wiping_epoch = 0
        """The epoch in which this replica joined, while it is still deleting its old registers;
        otherwise 0.
        """
        self.membership_since_epoch = 0
        """The earliest epoch since which the membership is known to be unchanged."""
        self.view = view
        self.adopt(view)

    def adopt(self, view: View) -> None:
        """Switch to `view`. A skipped epoch counts as a membership change."""
        before, self.view = self.view, view
        same = (view.nodes, view.outgoing) == (before.nodes, before.outgoing)
        if not same or view.epoch > before.epoch + 1:
            self.membership_since_epoch = view.epoch
        self.voters = tuple(sorted({*view.nodes, *view.outgoing}))
        self._members, self._half = frozenset(view.nodes), len(view.nodes) // 2
        self.peers = tuple(node for node in self.voters if node != self.node)

    @property
    def active(self) -> bool:
        """Whether this replica is in the view and has no registers left from an earlier membership."""
        return self.node in self.voters and not self.wiping_epoch

    def has_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Return True if `nodes` is a quorum of the current view."""
        if self.view.outgoing:
            return is_quorum(self.view, nodes)
        return len(self._members.intersection(nodes)) > self._half

    def has_everyone(self, nodes: Collection[NodeId]) -> bool:
        """Return True if `nodes` includes every acceptor."""
        return all(node in nodes for node in self.voters)

    def voters_except(self, nodes: Collection[NodeId]) -> list[NodeId]:
        """Return the acceptors that are not in `nodes`."""
        return [node for node in self.voters if node not in nodes]
