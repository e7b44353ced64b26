"""Views: the membership of a keyspace whose protocol does not manage its own.

The metadata group, a Raft group, issues views with increasing epochs (Vertical Paxos; Lamport, Malkhi & Zhou
2009). The epoch is a fencing token: a replica that has adopted a view rejects messages from older ones.
"""

import msgspec

from comity.replica.effects import NodeId


class View(msgspec.Struct, frozen=True, array_like=True):
    """A membership configuration issued by the metadata group.

    `epoch` starts at 1 and increases with each view. `nodes` lists the replicas in protocol order (primary
    first, or head to tail). `joining` lists, in order, the nodes that are catching up and do not count yet.
    `outgoing` holds the previous nodes while the group moves to `nodes`; in quorum protocols, operations then
    need a quorum of both.
    """

    epoch: int
    nodes: tuple[NodeId, ...]
    joining: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()

    def everyone(self) -> tuple[NodeId, ...]:
        """Return all current, joining and outgoing nodes, sorted."""
        return tuple(sorted({*self.nodes, *self.joining, *self.outgoing}))
