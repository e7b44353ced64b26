"""What tools read from a node's status of one group.

The group's protocol, which may be a user's, chooses the fields and their order. The node therefore passes
them on as they are, and this module declares those that have a reader. A field is None if the protocol does
not report it.
"""

import msgspec


class Membership(msgspec.Struct, frozen=True):
    """The nodes of a group, by ID. A protocol leaves out the kinds of member that it does not have."""

    voters: list[int] = []
    outgoing: list[int] = []
    """The previous members, until a change is complete."""
    learners: list[int] = []
    nodes: list[int] = []
    """The members of a `paxos` group."""

    @property
    def everyone(self) -> set[int]:
        """The members of all kinds."""
        return {*self.voters, *self.outgoing, *self.learners, *self.nodes}


class PeerProgress(msgspec.Struct, frozen=True):
    """How far another replica has got."""

    match: int | None = None
    """The last log index that it is known to have."""


class StoreFigures(msgspec.Struct, frozen=True):
    """The size of a leaderless replica."""

    cells: int | None = None


class GroupStatus(msgspec.Struct, frozen=True):
    """A node's replica of a group, or its proxy for a group of which it has no replica."""

    protocol: str = ""
    format: int | None = None
    """The format of a Byzantine keyspace's charter."""
    role: str | None = None
    leader: int | None = None
    """The leader's ID, or 0 if none is known."""
    term: int | None = None
    transferee: int | None = None
    """The node to which the leader is handing over, or 0."""
    members: Membership | None = None
    nodes: list[int] | None = None
    """The nodes with a replica, for a leaderless group or a proxy."""
    commit: int | None = None
    applied: int | None = None
    peers: dict[str, PeerProgress] | None = None
    """By node ID, like the next three."""
    catching_up: dict[str, str] | None = None
    """The progress of each replica that is sent a snapshot or the backlog."""
    stuck: dict[str, str] | None = None
    """Why such a replica cannot finish."""
    snapshot_bytes_sent: dict[str, int] | None = None
    store: StoreFigures | None = None
    trouble: str | None = None
    """Why the external backend fails, or ""."""
    readable: bool | None = None
    """Whether that backend serves reads."""
    large_collections: list[str] | None = None
    """A sentence on each collection that nears that backend's limit."""

    @property
    def membership(self) -> Membership:
        """The `members`, or no nodes if they are not reported."""
        return self.members or Membership()
