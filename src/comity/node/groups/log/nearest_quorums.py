"""Chooses the nodes that confirm a shard's reads. Only latency depends on the choice."""

from __future__ import annotations

from collections.abc import Container

from comity.node.runtime.context import NodeContext
from comity.protocols.raft import RaftCore, shared_reads
from comity.replica import NodeId

Nodes = frozenset[NodeId]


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
        now_ns, connected = self._context.now_ns, self._context.connected_peers

        def rank(peer: NodeId) -> tuple[bool, bool, int]:
            waited_ns = now_ns - self.unanswered_since_ns.get(peer, now_ns)
            return peer not in connected, peer in avoided, max(self.latency_ns(peer), waited_ns)

        voters = sorted(core.elections.other_voters(), key=rank)
        nodes = shared_reads.choose_nodes(core, voters)
        if nodes - {core.node, core.leader}:
            self.passed_over.update(set(voters) - nodes)
        return nodes

    def reconsider(self) -> None:
        """Forget the choices."""
        self._choices.clear()
