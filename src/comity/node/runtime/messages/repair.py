"""The messages of a repair, its stored order, and the state that it reports; see `comity.node.repair`."""

import msgspec

from comity.replica import View

KIND_REPAIR_STATE = 130
KIND_REPAIR_OFFER = 131
KIND_CHUNK_REQUEST = 132
KIND_CHUNK_RESPONSE = 133


class RepairOrder(msgspec.Struct, frozen=True, kw_only=True):
    """What a node must repair. The I/O driver stores it until the repair is complete."""

    reason: str
    replaces_engine: bool = False
    """Whether a file is damaged, so that all groups move to a new storage engine."""
    stops_node: bool = True
    """Whether the node runs no replicas during the repair. Otherwise it runs all but those of `groups`."""
    groups: dict[int, tuple[int, ...]] = {}
    """The groups whose data is wrong even if it is readable, each with the nodes that may supply it. An empty
    tuple allows any node.
    """

    def merged(self, other: RepairOrder) -> RepairOrder:
        """Return the order that covers both this one and `other`."""
        return RepairOrder(
            reason=self.reason,
            replaces_engine=self.replaces_engine or other.replaces_engine,
            stops_node=self.stops_node or other.stops_node,
            groups=self.groups | other.groups,
        )


class RepairState(msgspec.Struct, frozen=True, array_like=True):
    """The state of one node's repair. The node sends it to all peers several times per second."""

    reason: str
    """The damage, or "" to announce the end of a repair."""
    waiting: str
    """Why the repair cannot continue, or "" while it makes progress."""
    has_begun: bool
    """Whether the node has restarted for the repair."""
    is_stopped: bool
    """Whether the node runs no replicas, so that its peers must treat it as down."""
    wants_turn: bool
    """Whether the node could continue if no other node were repairing."""
    has_turn: bool
    copied_bytes: int
    groups: tuple[int, ...]
    """The groups for which the node asks for a `RepairOffer`."""


class Position(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The last log entry that a replica has applied."""

    term: int
    index: int


class RepairOffer(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `RepairState`: those of its groups that the sender can supply."""

    positions: dict[int, Position]


class ChunkRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Asks for a chunk of a group's snapshot; see `SnapshotSender.chunk`."""

    number: int
    """The ID of the request. A repeated request has the same ID."""
    index: int
    cursor: bytes
    follows: bool = False
    """Whether it asks for the chunk after that of request `number - 1`, in place of `index` and `cursor`."""


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """A part of the snapshot that ends with the log entry (`index`, `term`)."""

    index: int
    term: int
    members: bytes
    next_cursor: bytes
    data: bytes


class ChunkResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `ChunkRequest`."""

    number: int
    chunk: Chunk | None
    """None if the sender does not have that snapshot."""
    view: View | None
    """The view that the sender has adopted, if the metadata group assigns the group's replicas."""


class RepairStatus(msgspec.Struct, frozen=True):
    """The repairs that one node knows of."""

    own: RepairState | None
    peers: dict[int, RepairState]
    """The repairs that other nodes are announcing. A stopped node reports its state only in this way."""
    completed: int
    """The number of repairs that this node has completed on its data directory."""
    last_reason: str
    evidence: str
    """The directory with the storage engine as it was before the last repair, or ""."""
