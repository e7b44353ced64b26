"""Node-level heartbeats: every 100 ms to peers that share a group with this node, every second to the rest.

The cost does not depend on the number of groups. Quiesced groups rely on these heartbeats, because their
leaders send none (see `comity.protocols.raft.quiescence`). A peer's silence is counted in this node's own
heartbeat rounds and not in elapsed time, so that a process that was paused does not suspect its peers.
"""

from dataclasses import dataclass, field

from comity.node.groups.log.catch_up import receiver_health
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.replica import NEVER
from comity.replica.logged import next_aligned_ns
from comity.units import MILLISECOND_NS

HEARTBEAT_INTERVAL_NS = 100 * MILLISECOND_NS
"""The heartbeat interval. It is aligned with the groups' own heartbeats, so that both share one frame."""
MAX_MISSED_ROUNDS = 10
"""A peer is marked silent after this many consecutive heartbeat rounds without a message from it."""
NON_NEIGHBOUR_INTERVAL_ROUNDS = 10
"""Peers that share no group with this node get a heartbeat only once in this many rounds."""
MAX_MISSED_ROUNDS_NON_NEIGHBOUR = 3
"""`MAX_MISSED_ROUNDS` for a peer that shares no group with this node. Only the rounds that go to all peers
count.
"""


@dataclass(eq=False)
class NodeHeartbeats:
    """Sends node heartbeats, and notifies the local replicas when a peer falls silent or recovers."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    neighbours: frozenset[int] | None = None
    """The nodes that share a group with this node. None means all nodes."""
    behind: set[int] = field(default_factory=set)
    """The peers whose last heartbeat said that their catalogue is behind."""
    _rounds: int = 0
    _deadline_ns: int = 0
    _last_round_ns: int = 0
    _last_full_round_ns: int = 0
    """The time of the last round that went to all peers."""
    _missed_rounds: dict[int, int] = field(default_factory=dict)
    """The consecutive rounds without a message, by peer. It starts below zero for a new neighbour."""

    @property
    def deadline_ns(self) -> int:
        """The time of the next heartbeat round; NEVER if only the `default` keyspace exists.

        The Raft group of `default` never quiesces, so it needs no node heartbeats. Once another keyspace
        exists, even nodes without a replica of it send them, or their peers would suspect those nodes.
        """
        return self._deadline_ns if len(self.router.by_name) > 1 else NEVER

    def set_neighbours(self, neighbours: frozenset[int]) -> None:
        """Set the nodes that share a group with this one. A node that is new in this set may miss extra
        heartbeat rounds at first, because it may not know yet that it must send heartbeats more often.
        """
        self._missed_rounds.update(
            dict.fromkeys(neighbours - (self.neighbours or frozenset()), -MAX_MISSED_ROUNDS)
        )
        self.neighbours = neighbours

    def on_heartbeat(self, peer: int, group: int, body: bytes | memoryview) -> None:
        """Note whether the sender's catalogue is behind."""
        if body:
            self.behind.add(peer)
        else:
            self.behind.discard(peer)

    def on_timer(self, has_catalogue: bool) -> None:
        """Send a round of heartbeats, and mark each peer as silent or recovered according to how many rounds
        have passed without a message from it. `has_catalogue` is `MetadataGroup.ready`.
        """
        now, peers, metadata = self.context.now_ns, self.peers, self.router.default
        is_behind = not has_catalogue or metadata.installing_snapshot or receiver_health(metadata)
        self._rounds += 1
        to_all = not self._rounds % NON_NEIGHBOUR_INTERVAL_ROUNDS
        for peer in peers.links:
            if self.neighbours is None or peer in self.neighbours:
                since_ns, max_missed = self._last_round_ns, MAX_MISSED_ROUNDS
            elif to_all:
                since_ns, max_missed = self._last_full_round_ns, MAX_MISSED_ROUNDS_NON_NEIGHBOUR
            else:
                continue
            self.context.send(peer, 0, messages.KIND_ALIVE, b"\x01" if is_behind else b"")
            received = peers.last_contact_ns.get(peer, -1) >= since_ns
            missed = self._missed_rounds[peer] = 0 if received else self._missed_rounds.get(peer, 0) + 1
            if peer in peers.up and peer not in peers.silent:
                max_missed += self.context.timeout_extension.ns // HEARTBEAT_INTERVAL_NS
            if (missed >= max_missed or peers.is_withdrawn(peer)) != (peer in peers.silent):
                self._toggle_silent(peer)
        for peer in peers.silent - peers.links.keys():
            self._toggle_silent(peer)
        self._last_round_ns, self._deadline_ns = now, next_aligned_ns(now, HEARTBEAT_INTERVAL_NS)
        if to_all:
            self._last_full_round_ns = now

    def _toggle_silent(self, peer: int) -> None:
        self.peers.silent ^= {peer}
        for group in self.router.replicas.values():
            if group.has_log:
                group.core.node_changed(self.context.now_ns, peer)
                self.peers.scheduler.on_input(group)
