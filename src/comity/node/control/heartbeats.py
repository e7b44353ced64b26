"""Node-level heartbeats: every 100 ms to peers that share a group with this node, every second to the rest.

The cost does not depend on the number of groups. Quiesced groups rely on these heartbeats, because their
leaders send none (see `comity.protocols.raft.quiescence`). A peer's silence is counted in this node's own
heartbeat rounds and not in elapsed time, so that a process that was paused does not suspect its peers.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.replica.logged import next_on_grid

SIGN_NS = 100 * MILLISECOND_NS
"""The heartbeat interval. It is aligned with the groups' own heartbeats, so that both share one frame."""
MISSED = 10
"""A peer is marked silent after this many consecutive heartbeat rounds without a message from it."""
SELDOM = 10
"""Peers that share no group with this node get a heartbeat only once in this many rounds."""
SELDOM_MISSED = 3


@dataclass(eq=False)
class NodeHeartbeats:
    """Sends node heartbeats, and notifies the local replicas when a peer falls silent or recovers."""

    context: NodeContext
    directory: KeyRouter
    peers: Peers
    near: frozenset[int] | None = None
    """The nodes that share a group with this node. None means all nodes."""
    _signs: int = 0
    _due_ns: int = 0
    _signed_ns: int = 0
    _signed_all_ns: int = 0
    _missed: dict[int, int] = field(default_factory=dict)

    @property
    def due_ns(self) -> int:
        """The time of the next heartbeat round; NEVER with only the default keyspace, which is never
        quiesced.

        With any other keyspace, even nodes without a replica send heartbeats, or their peers would suspect
        them.
        """
        return self._due_ns if len(self.directory.by_name) > 1 else NEVER

    def place(self, near: frozenset[int]) -> None:
        """Set the nodes that share a group with this one. New ones get a grace period to learn of
        the change.
        """
        self._missed.update(dict.fromkeys(near - (self.near or frozenset()), -MISSED))
        self.near = near

    def wake(self) -> None:
        """Send a round of heartbeats, and count a miss for each peer not heard from since its
        previous round.
        """
        now, peers = self.context.now_ns, self.peers
        self._signs += 1
        to_all = not self._signs % SELDOM
        for peer in peers.links:
            if self.near is None or peer in self.near:
                since_ns, most = self._signed_ns, MISSED
            elif to_all:
                since_ns, most = self._signed_all_ns, SELDOM_MISSED
            else:
                continue
            self.context.send(peer, 0, messages.KIND_ALIVE, b"")
            heard = peers.heard_ns.get(peer, -1) >= since_ns
            missed = self._missed[peer] = 0 if heard else self._missed.get(peer, 0) + 1
            if (missed >= most) != (peer in peers.silent):
                self._changed(peer)
        for peer in peers.silent - peers.links.keys():
            self._changed(peer)
        self._signed_ns, self._due_ns = now, next_on_grid(now, SIGN_NS)
        if to_all:
            self._signed_all_ns = now

    def _changed(self, peer: int) -> None:
        self.peers.silent ^= {peer}
        for served in self.directory.replicas.values():
            if served.has_log:
                served.core.node_changed(self.context.now_ns, peer)
                self.peers.scheduler.on_input(served)
