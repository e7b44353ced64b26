"""Recovery of a keyspace in which every replica waits for another one's state.

That happens if the last replica with a complete state is removed during transfers that are not staged. The
others still have their keys, but no version vector that describes them. One of them declares its keys to be
the state of the keyspace, and the others copy it.
"""

from comity.protocols.gossip.membership import Membership
from comity.protocols.gossip.states import States

RETIRED = 1 << 40
"""The counter that a salvaged state has for each earlier origin. It covers all that the origin ever wrote."""


class Salvage:
    """A scan for the origins of the writes in the local keys."""

    def __init__(self, states: States, membership: Membership, not_before_ns: int) -> None:
        self._states, self._membership, self._not_before_ns = states, membership, not_before_ns
        self._cursor = 0
        self.origins: set[int] = set()

    def advance(self, max_bytes: int) -> bool:
        """Scan more keys. Return True once all are scanned and every peer was heard after `not_before_ns`,
        because an earlier report that it has no state may have been a delayed one.
        """
        if self._cursor >= 0:
            end, found = self._states.read_chunk(self._cursor, max_bytes)
            for _, state in found:
                self.origins.update(self._states.semantics.origins(state))
            self._cursor = end or -1
        peers = self._membership.peers.values()
        return self._cursor < 0 and all(peer.last_contact_ns >= self._not_before_ns for peer in peers)
