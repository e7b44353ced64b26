"""The leases that this node holds from each `witness`, while it has subscribers or publishes.

Without enough of them it may have missed a message unawares, and keeps later ones from its subscribers. A
grant also vouches for its sender's subscriber counts, so that a message without subscribers need not be sent.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.held_pushes import HeldPushes
from comity.node.commands.pubsub.remote_subscribers import RemoteSubscribers
from comity.node.commands.pubsub.subscription_feed import ACK_TIMEOUT_NS
from comity.node.commands.pubsub.witness import LEASE_NS, Witness
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import encode
from comity.node.runtime.messages.publication import (
    KIND_LEASE_REQUEST,
    LeaseGrant,
    LeaseRequest,
    MissedChannels,
)
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RENEWAL_NS = 250 * MILLISECOND_NS
DRIFT_DIVISOR = 32
"""Leases allow for clocks whose rates differ by one part in this many."""


@dataclass(eq=False)
class _Lease:
    """What one incarnation of a witness has granted."""

    incarnation: int
    start_count: int = 0
    ends_ns: int = 0
    seen: int = 0
    has_told_all: bool = False
    """Whether it has ended, and has acknowledged no gap that this node does not know."""


@dataclass(eq=False)
class Leases:
    """The holder's side."""

    context: NodeContext
    peers: Peers
    witness: Witness
    remote: RemoteSubscribers
    held_pushes: HeldPushes
    on_missed: Callable[[MissedChannels], None]
    names: int = 0
    """The number of channels and patterns whose subscribers wait for PUBLISH."""
    renewal_ns: int = 0
    """When `renew` is due."""
    _leases: dict[int, _Lease] = field(default_factory=dict)
    _ends_ns: int = 0

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.MESSAGE_LEASES, self.keep)

    def knows_gaps(self) -> bool:
        """Return whether this node knows of every message that it has missed and whose PUBLISH has replied.
        If not, ask for leases, and settle `held_pushes` when they arrive.
        """
        context = self.context
        if context.now_ns < self._ends_ns or context.is_only_member:
            return True
        self.renew()
        self._timer.advance(self.renewal_ns)
        return context.now_ns < self._ends_ns

    def keep(self) -> None:
        """Renew the leases for as long as subscribers need them."""
        if self.held_pushes.has_doubts or (self.names and not self.context.is_only_member):
            self.renew()
            self._timer.set(self.renewal_ns)
        else:
            self._timer.set(NEVER)

    def renew(self) -> None:
        """Ask all peers for leases, unless that has just been done."""
        now_ns = self.context.now_ns
        if now_ns < self.renewal_ns:
            return
        self.renewal_ns = now_ns + RENEWAL_NS
        for peer, lease in self._leases.items():
            lease.has_told_all |= now_ns < lease.ends_ns and self.peers.has_exited(peer)
        for peer in self.peers.links:
            self._ask(peer)
        self._update()

    def on_link_up(self, peer: int) -> None:
        """Ask a peer at once, if leases are in use."""
        if self.context.now_ns < self.renewal_ns:
            self._ask(peer)

    def leave(self) -> None:
        """Tell the peers with which this node shares a lease that it stops."""
        self.witness.leave(self._leases)

    def _ask(self, peer: int) -> None:
        if peer in self.peers.up:
            context, lease = self.context, self._leases.get(peer) or _Lease(0)
            request = LeaseRequest(context.incarnation, context.now_ns, lease.incarnation, lease.seen)
            context.send(peer, 0, KIND_LEASE_REQUEST, encode(request))

    def on_grant(self, peer: int, number: int, grant: LeaseGrant) -> None:
        """Disconnect the subscribers that have missed a message, and only then take the lease."""
        lease, request = self._leases.get(peer), grant.request
        if lease is None or lease.incarnation < grant.incarnation:
            if self._may_have_forgotten(peer, lease, grant):
                self.on_missed(MissedChannels([], grant.uptime_ns))
            lease = self._leases[peer] = _Lease(grant.incarnation, self.peers.start_count_of(peer))
        elif lease.incarnation > grant.incarnation:
            return
        if grant.missed is not None and grant.gaps > lease.seen:
            self.on_missed(grant.missed)
        is_new, lease.seen = grant.gaps > lease.seen, max(lease.seen, grant.gaps)
        if grant.is_last:
            lease.has_told_all = True
            self.witness.on_goodbye(peer, grant.incarnation)
        if is_new:
            self._ask(peer)
        if request is not None and request.incarnation == self.context.incarnation:
            lease.ends_ns = max(lease.ends_ns, request.now_ns + LEASE_NS - LEASE_NS // DRIFT_DIVISOR)
            if grant.counts_sequence is not None:
                ends_ns = request.now_ns + ACK_TIMEOUT_NS - ACK_TIMEOUT_NS // DRIFT_DIVISOR
                self.remote.trust(peer, grant.incarnation, grant.counts_sequence, ends_ns)
            self._update()

    def _may_have_forgotten(self, peer: int, before: _Lease | None, grant: LeaseGrant) -> bool:
        """Return whether a witness may have known of a gap before it started, which no other reported."""
        now_ns = self.context.now_ns
        if peer not in self.witness.voters or now_ns < self._ends_ns:
            return False
        if before is None or not self._is_next_start(peer, before, grant):
            return True
        return not (before.has_told_all or now_ns < before.ends_ns)

    def _is_next_start(self, peer: int, before: _Lease, grant: LeaseGrant) -> bool:
        """Return whether the witness has not run in between. Incarnations may rise by random steps."""
        start_count = self.peers.start_count_of(peer)
        return grant.incarnation == before.incarnation + 1 or start_count == before.start_count + 1

    def _update(self) -> None:
        ends_ns = sorted(map(self._end_of_lease, self.witness.voters))
        self._ends_ns = ends_ns[len(ends_ns) // 2] if ends_ns else 0  # Half overlap every majority.
        if self.held_pushes.has_doubts and self.context.now_ns < self._ends_ns:
            self.held_pushes.settle_doubts()

    def _end_of_lease(self, voter: int) -> int:
        if voter == self.context.node:
            return self.context.now_ns + LEASE_NS
        return self._leases[voter].ends_ns if voter in self._leases else 0
