"""The Paxos proposer for a single ballot ("Paxos Made Simple", 2001, section 2.2).

The caller picks the value: `value_to_propose` does so for single-decree Paxos, and CASPaxos modifies the
value found in phase 1.
"""

from collections.abc import Collection
from operator import itemgetter

import msgspec

from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.learner import Quorum
from comity.replica import NodeId


class Proposer(msgspec.Struct, eq=False):
    """The state of one ballot at its proposer.

    `following` is the next ballot, whose prepare is piggybacked on the accept, or `NONE`. `promises` maps
    each acceptor that promised to its last accepted proposal. `refused` holds those that promised a higher
    ballot.
    """

    ballot: Ballot
    quorum: Quorum
    accept_quorum: Quorum | None = None
    """The acceptances that choose the value, if other than a `quorum`. They must include one."""
    following: Ballot = NONE
    promises: dict[NodeId, tuple[Ballot, bytes | None]] = {}
    value: bytes | None = None
    proposed: bool = False
    """Whether phase 2 has begun. `value` may be None even then."""
    promised_next: dict[NodeId, bool] = {}
    """For each acceptor that accepted the value, whether it also promised the `following` ballot."""
    chosen: bool = False
    """Whether the value is known to be chosen."""
    refused: dict[NodeId, bool] = {}

    # -- phase 1

    def promise(self, node: NodeId, accepted: Ballot, value: bytes | None) -> bool:
        """Record an acceptor's promise. Return True if a quorum has promised and nothing is proposed yet."""
        if self.proposed or accepted >= self.ballot:
            return False
        self.promises[node] = (accepted, value)
        return self.quorum(self.promises)

    def found(self) -> tuple[Ballot, bytes | None]:
        """Return the highest-ballot proposal among the promises (P2c), or (`NONE`, None) if there is none."""
        return max(self.promises.values(), key=itemgetter(0), default=(NONE, None))

    # -- phase 2

    def propose(self, value: bytes | None, following: Ballot = NONE) -> None:
        """Set this ballot's value. It can be set only once."""
        if self.proposed:
            raise ValueError("a ballot has one value: use a new ballot to propose another")
        self.proposed = True
        self.value = value
        self.following = following

    def accepted(self, node: NodeId, promised: bool = False) -> bool:
        """Record an acceptance, and whether it promised the next ballot. Return True if the value
        is chosen.
        """
        if not self.proposed:
            return False
        self.promised_next[node] = promised
        if (self.accept_quorum or self.quorum)(self.promised_next):
            self.chosen = True
        return self.chosen

    def holds_next(self) -> bool:
        """Return True if a quorum accepted the value and promised the following ballot.

        A prepare of that ballot would find this same value, so it can be skipped.
        """
        return self.following > self.ballot and (
            (self.chosen and all(self.promised_next.values()))
            or self.quorum([node for node, promised in self.promised_next.items() if promised])
        )

    # -- both phases

    def refuse(self, node: NodeId) -> None:
        """Record that `node` has promised a higher ballot."""
        self.refused[node] = True

    def cannot_reach_quorum(self, everyone: Collection[NodeId]) -> bool:
        """Return True if so many acceptors have rejected this ballot that no quorum is possible."""
        return not self.quorum([node for node in everyone if node not in self.refused])


def value_to_propose(found: tuple[Ballot, bytes | None], own: bytes) -> bytes | None:
    """Return the value that single-decree Paxos proposes: the one found in phase 1, or else `own`."""
    ballot, value = found
    return value if ballot > NONE else own
