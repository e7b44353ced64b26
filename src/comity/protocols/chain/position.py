"""A chain's current view, and a replica's role and neighbours in it."""

from __future__ import annotations

import enum

import msgspec

from comity.protocols.chain.records import counted_record, view_record
from comity.replica import Member, Members, NodeId, View
from comity.replica.logged import DurabilityTracker


class Role(enum.IntEnum):
    """A replica's role in a chain. ALONE is both head and tail."""

    OUT = 0
    """Not in the view."""
    JOINING = 1
    """Catching up from the tail, and not yet part of the chain."""
    HEAD = 2
    MIDDLE = 3
    TAIL = 4
    ALONE = 5


OUT = Role.OUT
JOINING = Role.JOINING
HEAD = Role.HEAD
MIDDLE = Role.MIDDLE
TAIL = Role.TAIL
ALONE = Role.ALONE


class ChainPosition(msgspec.Struct, frozen=True):
    """A replica's role and neighbours in a view. A node ID of 0 means none.

    A joining node's `predecessor` is the tail, and the tail's `successors` are the joining nodes. `chain`
    lists the other nodes of the chain, and `others` adds the other joining nodes.
    """

    role: Role
    head: NodeId = 0
    tail: NodeId = 0
    predecessor: NodeId = 0
    successors: tuple[NodeId, ...] = ()
    chain: tuple[NodeId, ...] = ()
    others: tuple[NodeId, ...] = ()

    @property
    def is_head(self) -> bool:
        """Whether this replica is the head, which accepts proposals."""
        return self.role is HEAD or self.role is ALONE

    @property
    def is_tail(self) -> bool:
        """Whether this replica is the tail, which decides commits."""
        return self.role is TAIL or self.role is ALONE

    @property
    def in_chain(self) -> bool:
        """Whether this replica is a full member of the chain."""
        return self.role > JOINING


def position_of(node: NodeId, view: View) -> ChainPosition:
    """Return the position of `node` in `view`."""
    nodes = view.nodes
    if not nodes:
        return ChainPosition(OUT)
    head, tail = nodes[0], nodes[-1]
    chain = tuple(other for other in nodes if other != node)
    joining = tuple(other for other in view.joining if other not in nodes)
    others = (*chain, *(other for other in joining if other != node))
    if node in nodes:
        position = nodes.index(node)
        predecessor = nodes[position - 1] if position else 0
        if node == tail:
            return ChainPosition(TAIL if position else ALONE, head, tail, predecessor, joining, chain, others)
        role = MIDDLE if position else HEAD
        return ChainPosition(role, head, tail, predecessor, (nodes[position + 1],), chain, others)
    if node in joining:
        return ChainPosition(JOINING, head, tail, tail, (), chain, others)
    return ChainPosition(OUT, head, tail)


def invalid_view_reason(view: View) -> str:
    """Return why `view` is invalid for a chain, or "" if it is valid."""
    if not 0 < view.epoch <= 1 << 62:
        return f"epoch {view.epoch} is not in [1, 2**62]"
    if len(set(view.nodes)) != len(view.nodes) or len(set(view.joining)) != len(view.joining):
        return "a node is listed twice"
    return ""


class Chain:
    """The view that a chain replica has adopted, and the joining nodes whose acknowledgements commits must
    wait for.
    """

    def __init__(self, node: NodeId, known: tuple[Member, ...], disk: DurabilityTracker) -> None:
        self.node = node
        self.known_members = known
        self.disk = disk
        self.required_joiners: tuple[NodeId, ...] = ()
        """The joining nodes that the tail requires for commits."""
        self.set_view(View(0, ()))

    def set_view(self, view: View) -> None:
        """Set the current view in memory, and derive the position and membership from it."""
        self.view, self.epoch = view, view.epoch
        self.position = position_of(self.node, view)
        learners = tuple(sorted(set(view.joining) - set(view.nodes)))
        self.members = Members(voters=tuple(sorted(view.nodes)), learners=learners, known=self.known_members)

    def adopt(self, view: View) -> None:
        """Adopt a newer view and persist it. Messages wait until it is durable."""
        self.set_view(view)
        self.required_joiners = ()
        self.write_view()

    def write_view(self) -> None:
        """Write the view to the WAL as hard state."""
        self.disk.write_hard_state(view_record(self.view))

    def require_for_commits(self, nodes: tuple[NodeId, ...]) -> None:
        """Add `nodes` to the joining nodes whose acknowledgements commits must wait for."""
        self.required_joiners = tuple(
            node for node in self.view.joining if node in {*self.required_joiners, *nodes}
        )

    def write_required_joiners(self) -> None:
        """Write the joining nodes required for commits to the WAL. They are reported as caught up only once
        this is durable.
        """
        self.disk.write(counted_record(self.epoch, self.required_joiners))

    def lease_grantors(self) -> tuple[NodeId, ...]:
        """Return the peers that must confirm that the view is still current.

        Every commit in a later view involves one of them, or a node that one of them brought up to date.
        """
        return (*self.position.chain, *(node for node in self.required_joiners if node != self.node))
