"""Who must agree: a majority of the view, and of the view before while keys move."""

from __future__ import annotations

from collections.abc import Collection

from comity.replica import NodeId, View


def majority(voters: Collection[NodeId], nodes: Collection[NodeId]) -> bool:
    """Whether `nodes` has more than half of `voters`; of no voters nothing is a majority."""
    found = 0
    for voter in voters:
        if voter in nodes:
            found += 1
    return found * 2 > len(voters)


def is_quorum(view: View, nodes: Collection[NodeId]) -> bool:
    """Joint quorums (CASPaxos, section 2.3, after Raft's joint consensus): every quorum of the joint view
    meets every quorum of the view before it and of the view after it."""
    return majority(view.nodes, nodes) and (not view.outgoing or majority(view.outgoing, nodes))


class QuorumConfig:
    """The replicas that accept and propose in the view in force."""

    def __init__(self, node: NodeId, view: View) -> None:
        self.node = node
        self.wiping = 0
        """The epoch in which this replica came in anew and has not removed its old registers yet; 0: none."""
        self.since = 0
        """The first epoch of which is certain that the same nodes have decided in all until now."""
        self.view = view
        self.adopt(view)

    def adopt(self, view: View) -> None:
        """Another view is in force."""
        before, self.view = self.view, view
        same = (view.nodes, view.outgoing) == (before.nodes, before.outgoing)
        if not same or view.epoch > before.epoch + 1:
            self.since = view.epoch
        self.voters = tuple(sorted({*view.nodes, *view.outgoing}))
        self.peers = tuple(node for node in self.voters if node != self.node)

    @property
    def active(self) -> bool:
        """Whether this replica accepts and proposes: it is in the view and has no old registers left from an
        earlier membership."""
        return self.node in self.voters and not self.wiping

    def has_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Whether these nodes decide."""
        return is_quorum(self.view, nodes)

    def has_everyone(self, nodes: Collection[NodeId]) -> bool:
        """Whether these are all acceptors."""
        return all(node in nodes for node in self.voters)

    def without(self, nodes: Collection[NodeId]) -> list[NodeId]:
        """The acceptors that are not among these."""
        return [node for node in self.voters if node not in nodes]
