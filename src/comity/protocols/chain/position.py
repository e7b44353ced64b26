"""A chain's current view, and a replica's role and neighbours in it."""

import enum
from functools import lru_cache

import msgspec

from comity.protocols.chain.records import DurableState, counted_record, view_record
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


@lru_cache(maxsize=64)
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

    def __init__(
        self, node: NodeId, known: tuple[Member, ...], durable: DurableState, disk: DurabilityTracker
    ) -> None:
        self.node = node
        self.known_members = known
        self.disk = disk
        self.required_joiners: tuple[NodeId, ...] = ()
        """The joining nodes that the tail requires for commits."""
        self.reported_caught_up: tuple[NodeId, ...] = ()
        """The joining nodes that the tail reports to the metadata group as caught up. They are durably
        recorded as required for commits.
        """
        self.unreported_caught_up: dict[NodeId, int] = {}
        """The joining nodes not yet reported as caught up, each with the number of WAL records that must be
        durable first.
        """
        self.set_view(durable.view)
        self.require_for_commits(durable.counted)

    def set_view(self, view: View) -> None:
        """Set the current view in memory, and derive the position and membership from it."""
        self.view, self.epoch = view, view.epoch
        self.position = position_of(self.node, view)
        learners = tuple(sorted(set(view.joining) - set(view.nodes)))
        self.members = Members(voters=tuple(sorted(view.nodes)), learners=learners, known=self.known_members)

    def adopt(self, view: View) -> None:
        """Adopt a newer view and persist it. Messages wait until it is durable."""
        self.set_view(view)
        self.required_joiners = self.reported_caught_up = ()
        self.unreported_caught_up.clear()
        self.write_view()

    def write_view(self) -> None:
        """Write the view to the WAL as hard state."""
        self.disk.write_hard_state(view_record(self.view))

    def require_for_commits(self, nodes: tuple[NodeId, ...]) -> None:
        """Add `nodes` to the joining nodes whose acknowledgements commits must wait for."""
        self.required_joiners = tuple(
            node for node in self.view.joining if node in {*self.required_joiners, *nodes}
        )

    def count_joiner(self, node: NodeId) -> None:
        """Make all further commits in this epoch wait for the joining `node`, and persist that decision."""
        self.require_for_commits((node,))
        self.disk.write(counted_record(self.epoch, self.required_joiners))
        self.unreported_caught_up[node] = self.disk.written

    def report_caught_up(self) -> None:
        """Report joining nodes as caught up once the WAL record that requires them for commits is durable."""
        for node, written in list(self.unreported_caught_up.items()):
            if written <= self.disk.synced:
                del self.unreported_caught_up[node]
                done = {*self.reported_caught_up, node}
                self.reported_caught_up = tuple(other for other in self.required_joiners if other in done)

    def lease_grantors(self) -> tuple[NodeId, ...]:
        """Return the peers that must confirm that the view is still current.

        Every commit in a later view involves one of them, or a node that one of them brought up to date.
        """
        return (*self.position.chain, *(node for node in self.required_joiners if node != self.node))

    def find_violation(self) -> str:
        """Describe a violated invariant of the joining nodes, or return ""."""
        reported, required = self.reported_caught_up, self.required_joiners
        if not set(reported) <= set(required) <= set(self.view.joining):
            return f"the joining nodes {self.view.joining} are inconsistent with {reported=}, {required=}"
        if set(reported) & set(self.unreported_caught_up) or (reported and not self.position.is_tail):
            return f"{reported} are reported as caught up while still pending, or by a non-tail"
        return ""
