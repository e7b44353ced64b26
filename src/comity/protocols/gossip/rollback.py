"""Finds out whether a restarted replica's disk has gone back to an earlier copy.

Such a replica would number new writes like those that it has forgotten, and its peers would drop them. Only a
peer can tell, so clients wait for the peers, but briefly, because a replica must also serve in a partition.

Writes are then rejected until one peer is heard, unless their level is `eventual`. The members refuse to
connect to a node that they know to be an old copy, so a write that it took alone could never leave it.

A new origin for every start would need no wait. But origins are never retired: each stays in every message
and session token, and in the counters that it has written.
"""

from comity.protocols.gossip.membership import Membership
from comity.replica import NEVER, NodeId
from comity.units import SECOND_NS

PEER_WAIT_NS = 3 * SECOND_NS


class PeerWait:
    """Tracks which peers a replica has heard since its start, and how many of its writes they can have."""

    def __init__(self, membership: Membership) -> None:
        self.membership, self.metadata = membership, membership.metadata
        self.counter_at_start = self.metadata.counter
        self.deadline_ns = NEVER
        """When clients stop waiting for the peers, or `NEVER` if they do not wait."""
        self.withholds_writes = False
        """Whether no write since the start has left this replica, because it has heard no peer yet."""
        self._unheard: set[NodeId] = set()

    def start(self, now_ns: int) -> None:
        """Begin to wait for the peers, if this replica has a state that could be an old one."""
        if self.membership.context.may_be_old_copy and self.metadata.joined and self.membership.peers:
            self._unheard = set(self.membership.peers)
            self.deadline_ns, self.withholds_writes = now_ns + PEER_WAIT_NS, True

    @property
    def holds_clients(self) -> bool:
        return self.deadline_ns != NEVER

    @property
    def rejects_writes(self) -> bool:
        """Whether the wait has ended without a word from any peer."""
        return self.withholds_writes and not self.holds_clients and bool(self.membership.peers)

    @property
    def shared_writes(self) -> int:
        """The most writes of this replica that a peer can have, unless the disk has gone back."""
        return self.counter_at_start if self.withholds_writes else self.metadata.counter

    def on_heard(self, now_ns: int, peer: NodeId) -> None:
        """Record a peer's message. The last one to be heard ends the wait."""
        self.withholds_writes = False
        if self.holds_clients:
            self._unheard.discard(peer)
            if not self._unheard:
                self.deadline_ns = now_ns

    def on_new_origin(self) -> None:
        self.counter_at_start = 0
