"""The view in force, and where a replica stands in it: its role, its neighbours."""

from __future__ import annotations

import enum

import msgspec

from comity.protocols.chain.records import counted_record, view_record
from comity.replica import Member, Members, NodeId, View
from comity.replica.logged import DurabilityTracker


class Role(enum.IntEnum):
    """What a replica is in its view. A chain of one is head and tail: ALONE."""

    OUT = 0
    JOINING = 1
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
    """A replica's place. Nodes are 0 where there is none.

    predecessor: who sends it the log: of a joining node, the tail. successors: to whom it sends the log:
    the next of the chain; of the tail, those who join. chain: the other nodes of the chain. others: everyone
    else who takes part.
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
        """Whether it takes proposals."""
        return self.role is HEAD or self.role is ALONE

    @property
    def is_tail(self) -> bool:
        """Whether it decides what is committed."""
        return self.role is TAIL or self.role is ALONE

    @property
    def in_chain(self) -> bool:
        """Whether nothing is committed without it."""
        return self.role > JOINING


def place_of(node: NodeId, view: View) -> ChainPosition:
    """The place of a node in a view."""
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


def flaw_of_view(view: View) -> str:
    """Why this is no view that a chain can have; empty where it is."""
    if not 0 < view.epoch <= 1 << 62:
        return f"epoch {view.epoch} is not in [1, 2**62]"
    if len(set(view.nodes)) != len(view.nodes) or len(set(view.joining)) != len(view.joining):
        return "a node stands in it twice"
    return ""


class Chain:
    """The view in force as one replica has adopted it, and the joining nodes that count for commits in it."""

    def __init__(self, node: NodeId, known: tuple[Member, ...], disk: DurabilityTracker) -> None:
        self.node = node
        self.known = known
        self.disk = disk
        self.counted: tuple[NodeId, ...] = ()
        """As the tail decided, or as it told."""
        self.stand(View(0, ()))

    def stand(self, view: View) -> None:
        """Stand where the view says."""
        self.view, self.epoch = view, view.epoch
        self.place = place_of(self.node, view)
        learners = tuple(sorted(set(view.joining) - set(view.nodes)))
        self.members = Members(voters=tuple(sorted(view.nodes)), learners=learners, known=self.known)

    def adopt(self, view: View) -> None:
        """Stand in a later view. It is durable before anything is said under it."""
        self.stand(view)
        self.counted = ()
        self.write_view()

    def write_view(self) -> None:
        """Write the view down."""
        self.disk.write_hard_state(view_record(self.view))

    def count(self, nodes: tuple[NodeId, ...]) -> None:
        """These joining nodes count too."""
        self.counted = tuple(node for node in self.view.joining if node in {*self.counted, *nodes})

    def write_counted(self) -> None:
        """Write down who counts, durable before the control group may rely on it."""
        self.disk.write(counted_record(self.epoch, self.counted))

    def grantors(self) -> tuple[NodeId, ...]:
        """Whose word it takes that the view is still in force: of any later view somebody who is one of
        them, or was brought up to date by one of them, takes part in every commit."""
        return (*self.place.chain, *(node for node in self.counted if node != self.node))
