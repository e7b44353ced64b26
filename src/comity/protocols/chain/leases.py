"""Heartbeats and read leases, by which a chain replica knows that its view is still current.

Each replica sends numbered heartbeats to all others in its view, and echoes the latest number received from
each. An echo is a lease grant: for `lease_wait_ns` after receiving that heartbeat, the grantor helps commit
nothing in a view that excludes the holder. The holder counts `lease_ns` from when it *sent* the heartbeat. It
needs grants from all other chain nodes, and from the joining nodes that commits must wait for.

A replica that adopts a view without some node neither forwards nor commits until its grants to that node have
expired (`fence_ns`). README.md has the proof.
"""

from collections import deque

from comity.protocols.chain.messages import Echo, Heartbeat
from comity.protocols.chain.options import LEASE, ChainOptions
from comity.protocols.chain.position import Chain
from comity.replica import NEVER, CoreContext, NodeId, View
from comity.replica.logged import LONG_AGO_NS, DurableLog, next_aligned_ns

INCARNATION_SHIFT = 32
"""Heartbeat numbers have a random incarnation above this bit and a counter below, so that an echo from before
a restart is not mistaken for a current one.
"""
INCARNATION_MASK = (1 << 30) - 1
"""The mask that limits the random incarnation to 30 bits."""
MAX_SENT_HEARTBEATS = 256
"""The number of sent heartbeats that can still be matched to an echo."""


class Leases:
    """The lease grants that a chain replica has given and received."""

    def __init__(
        self, context: CoreContext, options: ChainOptions, chain: Chain, log: DurableLog, fresh: bool
    ) -> None:
        self.options = options
        self.chain = chain
        self.log = log
        self.started_empty = fresh
        """Whether this replica started with an empty disk, and so cannot have granted a lease before."""
        self.deadline_ns = NEVER
        """The time of the next heartbeat."""
        self.heartbeat_number = (
            context.stream("chain.heartbeats").word() & INCARNATION_MASK
        ) << INCARNATION_SHIFT
        """The number of the last heartbeat sent."""
        self.sent_heartbeats: deque[tuple[int, int]] = deque(maxlen=MAX_SENT_HEARTBEATS)
        """The (number, send time) of recent heartbeats in this epoch."""
        self.last_received: dict[NodeId, int] = {}
        """The number of each peer's latest heartbeat in this epoch."""
        self.grants_given_ns: dict[NodeId, int] = {}
        """The arrival time of each peer's latest heartbeat, in any epoch. Our grant to it starts then."""
        self.grants_received_ns: dict[NodeId, int] = {}
        """For each peer, the send time of our latest heartbeat that it has echoed in this epoch."""
        self.expires_ns = LONG_AGO_NS
        """The expiry time of this replica's lease."""
        self.fence_ns = self.fence_seen_ns = LONG_AGO_NS
        """The time until which nothing is forwarded or committed because a removed node may hold a lease, and
        the last such time whose timer has fired.
        """

    # -- heartbeats

    def begin_epoch(self) -> None:
        """Discard the received grants, which are valid only in the epoch in which they were given."""
        self.last_received.clear()
        self.grants_received_ns.clear()
        self.sent_heartbeats.clear()
        self.renew()

    def send_heartbeat(self, now_ns: int) -> None:
        """Send a heartbeat to every other node in the view."""
        chain, last_received = self.chain, self.last_received
        self.deadline_ns = next_aligned_ns(now_ns, self.options.heartbeat_ns)
        self.heartbeat_number += 1
        self.sent_heartbeats.append((self.heartbeat_number, now_ns))
        echoes = [Echo(node, last_received[node]) for node in sorted(last_received)]
        message = Heartbeat(
            chain.epoch,
            self.heartbeat_number,
            self.log.commit,
            self.log.matched,
            chain.required_joiners,
            echoes,
        )
        for node in chain.position.others:
            chain.disk.send(node, message)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Record a peer's heartbeat for echoing, and accept the grant that it carries."""
        known = self.last_received.get(sender, -1)
        if known >> INCARNATION_SHIFT != message.number >> INCARNATION_SHIFT or known < message.number:
            self.last_received[sender] = message.number
            self.grants_given_ns[sender] = now_ns
        self.accept_grant(sender, message)

    def accept_grant(self, sender: NodeId, message: Heartbeat) -> None:
        """Record the sender's grant, which starts when we sent the heartbeat that it echoes."""
        for echo in message.echoes:
            if echo.node == self.chain.node:
                position = echo.number - self.sent_heartbeats[0][0] if self.sent_heartbeats else -1
                if 0 <= position < len(self.sent_heartbeats):
                    sent_ns = self.sent_heartbeats[position][1]
                    self.grants_received_ns[sender] = max(
                        self.grants_received_ns.get(sender, LONG_AGO_NS), sent_ns
                    )
        self.renew()

    # -- holding a lease

    def renew(self) -> None:
        """Recompute the lease's expiry time from the oldest of the peers' grants that it depends on."""
        granted = self.grants_received_ns
        if not self.chain.position.in_chain:
            self.expires_ns = LONG_AGO_NS
            return
        oldest_ns = min(
            (granted.get(node, LONG_AGO_NS) for node in self.chain.lease_grantors()), default=NEVER
        )
        self.expires_ns = NEVER if oldest_ns == NEVER else oldest_ns + self.options.lease_ns

    def is_valid(self, now_ns: int) -> bool:
        """Return True if the lease is valid: no view without this node can have committed anything yet."""
        return self.options.reads == LEASE and self.chain.position.in_chain and now_ns < self.expires_ns

    # -- granting leases

    def fence_for(self, now_ns: int, view: View) -> int:
        """Return the time by which the leases of all nodes excluded from `view` have expired.

        Call before adopting the view. Nodes that stay need no wait, because nothing commits without them.
        """
        wait_ns = self.options.lease_wait_ns
        if not wait_ns or self.chain.node not in view.nodes:
            return LONG_AGO_NS
        if not self.knows_all_grants(view):
            return now_ns + wait_ns
        promised = self.grants_given_ns
        left_out = [promised[node] for node in sorted(promised) if node not in view.nodes]
        return max(left_out, default=LONG_AGO_NS) + wait_ns

    def knows_all_grants(self, view: View) -> bool:
        """Return True if every lease that may still be valid depends on a grant from this replica.

        Otherwise other nodes may have granted leases that it does not know of, as late as now.
        """
        chain = self.chain
        first = self.started_empty and view.epoch == 1
        return first or chain.node in chain.view.nodes or chain.node in chain.required_joiners

    def fence_after_restart(self, now_ns: int) -> int:
        """Return the time until which a restarted replica must not forward or commit entries.

        It may have granted a lease just before the restart, unless its disk is empty or leases are off.
        """
        wait_ns = self.options.lease_wait_ns
        return LONG_AGO_NS if self.started_empty or not wait_ns else now_ns + wait_ns

    def fenced(self, now_ns: int) -> bool:
        """Return True if forwarding and commits must wait, because a removed node may still hold a lease."""
        return now_ns < self.fence_ns

    def find_violation(self) -> str:
        """Describe a violated invariant of the lease state, or return ""."""
        if (self.deadline_ns != NEVER) != bool(self.chain.position.others):
            return "the heartbeat timer must be set exactly when there are peers"
        if self.expires_ns != NEVER and any(
            self.grants_received_ns.get(node, self.expires_ns) + self.options.lease_ns < self.expires_ns
            for node in self.chain.lease_grantors()
        ):
            return "the lease outlasts one of its grants"
        return ""
