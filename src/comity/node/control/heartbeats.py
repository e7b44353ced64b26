"""Signs of life: a node gives one every 100 ms to those with which it has keyspaces in common, however many
these are, and every second to all others, so that a cluster may have many nodes.

Quiet keyspaces rely on them (see `comity.protocols.raft.quiescence`): their leaders send no
heartbeats. Silence is
counted in signs that this node gave itself meanwhile, not in time: a process that was not scheduled has not
heard the others either, though they spoke.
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
"""The grid of heartbeats, so that both leave in one frame."""
MISSED = 10
"""After so many signs of its own without one of the other, a node holds it silent."""
SELDOM = 10
"""Only each so many-th sign goes to nodes that have nothing in common with this one."""
SELDOM_MISSED = 3


@dataclass(eq=False)
class NodeHeartbeats:
    """Gives signs of life, and tells the cores here who has stopped to, or begun again."""

    context: NodeContext
    directory: KeyRouter
    peers: Peers
    near: frozenset[int] | None = None
    """Nodes that have keyspaces in common with this one; None for all."""
    _signs: int = 0
    _due_ns: int = 0
    _signed_ns: int = 0
    _signed_all_ns: int = 0
    _missed: dict[int, int] = field(default_factory=dict)

    @property
    def due_ns(self) -> int:
        """When `wake` wants to be called. The default keyspace alone is never quiet; where there is another,
        nodes that do not hold it speak as well: who is not heard and hears others is held deaf."""
        return self._due_ns if len(self.directory.by_name) > 1 else NEVER

    def place(self, near: frozenset[int]) -> None:
        """Others have keyspaces in common with this node. They may hear of it later."""
        self._missed.update(dict.fromkeys(near - (self.near or frozenset()), -MISSED))
        self.near = near

    def wake(self) -> None:
        """Give a sign, and count who gave none since the last one."""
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
