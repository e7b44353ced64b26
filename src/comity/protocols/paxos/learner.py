"""The learner: a value is chosen once a quorum has accepted it in one ballot ("Paxos Made Simple", 2.3)."""

from collections.abc import Callable, Collection
from operator import countOf

from comity.protocols.paxos.ballots import Ballot
from comity.replica import NodeId

Quorum = Callable[[Collection[NodeId]], bool]
"""A predicate for whether a set of nodes is a quorum. Any two quorums must intersect."""


class Learner:
    """Detects a chosen ballot from each acceptor's latest accepted ballot.

    The reports need not be simultaneous: a ballot that a quorum reported was accepted by that quorum.
    """

    __slots__ = ("accepted", "chosen", "quorum")

    def __init__(self, quorum: Quorum) -> None:
        self.quorum = quorum
        """The predicate for whether a set of nodes is a quorum."""
        self.accepted: dict[NodeId, Ballot] = {}
        """The highest ballot that each acceptor has reported as accepted."""
        self.chosen: Ballot | None = None
        """The first ballot found to be chosen, or None."""

    def learn(self, node: NodeId, ballot: Ballot) -> bool:
        """Record that `node` accepted `ballot`. Return True if any ballot is known to be chosen."""
        known = self.accepted
        if ballot < known.get(node, ballot):
            return self.chosen is not None
        known[node] = ballot
        if self.chosen is None:
            unanimous = countOf(known.values(), ballot) == len(known)
            if self.quorum(known if unanimous else [other for other in known if known[other] == ballot]):
                self.chosen = ballot
        return self.chosen is not None


class PollingLearner(Learner):
    """A learner that remembers every ballot that each acceptor has reported, for repeated polling.

    Under continuous writes, the latest reports of a quorum may never agree.
    """

    __slots__ = ("acceptors_by_ballot",)

    def __init__(self, quorum: Quorum) -> None:
        super().__init__(quorum)
        self.acceptors_by_ballot: dict[Ballot, dict[NodeId, bool]] = {}

    def learn(self, node: NodeId, ballot: Ballot) -> bool:
        """Record that `node` accepted `ballot`. Return True if any ballot is known to be chosen."""
        if ballot < self.accepted.get(node, ballot):
            return self.chosen is not None
        self.accepted[node] = ballot
        nodes = self.acceptors_by_ballot.setdefault(ballot, {})
        nodes[node] = True
        if self.chosen is None and self.quorum(nodes):
            self.chosen = ballot
        return self.chosen is not None
