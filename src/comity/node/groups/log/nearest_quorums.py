"""Chooses the nodes that confirm a shard's reads. Only latency depends on the choice."""

from collections.abc import Container

from comity.node.runtime.context import NodeContext
from comity.protocols.raft import RaftCore, shared_reads
from comity.replica import NodeId
from comity.units import MILLISECOND_NS

Nodes = frozenset[NodeId]

OWN_CORE: Nodes = frozenset()
"""The choice for a shard that sends no query, and asks its own protocol core."""
LOST_NS = 100 * MILLISECOND_NS
"""A query counts as lost after this long, plus two round trips."""


class NearestQuorums:
    """Ranks peers by how fast they answer. All shards use one ranking, so they tend to ask the same peers."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._latency_ns: dict[NodeId, int] = {}
        self.unanswered_since_ns: dict[NodeId, int] = {}
        """The time of the first query to each peer since its last answer."""
        self.passed_over: set[NodeId] = set()
        """The voters to which others were preferred. They must be measured to be chosen again."""
        self._choices: dict[tuple[object, ...], Nodes] = {}

    def on_answer(self, peer: NodeId, sent_ns: int) -> None:
        """Record an answer to a query that was sent at `sent_ns`."""
        self._latency_ns[peer] = max(self._context.now_ns - sent_ns, 0)
        self.unanswered_since_ns.pop(peer, None)

    def latency_ns(self, peer: NodeId) -> int:
        """Return the last round trip to a peer, or 0 if none is known."""
        return self._latency_ns.get(peer) or self._context.round_trip_ns.get(peer, 0)

    def timeout_ns(self, peer: NodeId) -> int:
        """Return the time after which a query to a peer counts as lost."""
        return LOST_NS + 2 * self.latency_ns(peer)

    def _waited_ns(self, peer: NodeId) -> int:
        return self._context.now_ns - self.unanswered_since_ns.get(peer, self._context.now_ns)

    def _is_unreachable(self, peer: NodeId) -> bool:
        return peer not in self._context.connected_peers or self._waited_ns(peer) >= self.timeout_ns(peer)

    def of(self, core: RaftCore) -> Nodes:
        """Return the nodes for a replica that has a leader. The choice stands until `reconsider`."""
        members = core.configurations.members
        key = core.elections.leader, members.voters, members.outgoing, core.options.lease_reads
        nodes = self._choices.get(key)
        if nodes is None:
            nodes = self._choices[key] = self.choose(core)
        return nodes

    def choose(self, core: RaftCore, avoided: Container[NodeId] = ()) -> Nodes:
        """Return the fastest nodes for a replica that has a leader, if possible without the `avoided`."""

        def rank(peer: NodeId) -> tuple[bool, bool, int]:
            delay_ns = max(self.latency_ns(peer), self._waited_ns(peer))
            return self._is_unreachable(peer), peer in avoided, delay_ns

        voters = sorted(core.elections.other_voters(), key=rank)
        nodes = shared_reads.choose_nodes(core, voters)
        if followers := nodes - {core.node, core.leader}:
            if core.node != core.leader and any(map(self._is_unreachable, followers)):
                nodes = OWN_CORE  # The leader may still reach them.
            self.passed_over.update(set(voters) - nodes)
        return nodes

    def reconsider(self) -> None:
        """Forget the choices."""
        self._choices.clear()
