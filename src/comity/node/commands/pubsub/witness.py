"""Remembers the messages that other nodes have missed, and grants them the leases under which they deliver.

A lease is the promise to acknowledge no gap of its holder that the holder does not know. A gap needs a
majority of the voters, and delivery needs leases from enough voters to overlap every majority. So a node
knows of a gap before it delivers a message that followed the reply. See `gap_reports` and `leases`.

A witness forgets its gaps when it restarts. If a holder's leases have lapsed by the time that it learns
of the restart, it disconnects its subscribers.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.node.commands.pubsub.channel_history import ChannelHistory
from comity.node.commands.pubsub.subscription_feed import SubscriptionFeed
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import encode
from comity.node.runtime.messages.publication import (
    KIND_GAP_ACK,
    KIND_LEASE_GRANT,
    GapAck,
    GapReport,
    LeaseGrant,
    LeaseRequest,
    MissedChannels,
)
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

LEASE_NS = 700 * MILLISECOND_NS
"""The lease of a frozen node has ended by the time that a publisher abandons it."""


@dataclass(eq=False)
class _Holder:
    """Another node. Its gaps are counted: `recorded` here, `sent` in a grant, and `seen` by it."""

    lease_ends_ns: int
    missed: ChannelHistory = field(default_factory=ChannelHistory)
    recorded: int = 0
    sent: int = 0
    seen: int = 0


class _Pending(NamedTuple):
    """An acknowledgement that is due once the holder has seen gap number `gap`, or at `due_ns`."""

    ack: GapAck
    gap: int
    due_ns: int
    send: Callable[[GapAck], None]


@dataclass(eq=False)
class Witness:
    """One node's memory of the gaps of the others."""

    context: NodeContext
    peers: Peers
    feed: SubscriptionFeed
    on_missed: Callable[[MissedChannels], None]
    _holders: dict[int, _Holder] = field(default_factory=dict)
    _pending: dict[tuple[int, int], _Pending] = field(default_factory=dict)
    """By the reporting node and the node that has the gap."""
    _goodbyes: dict[int, int] = field(default_factory=dict)
    """Each peer's last incarnation that has announced its stop."""
    _has_left: bool = False

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.WITNESS, self._acknowledge_due)

    @property
    def voters(self) -> Collection[int]:
        """The nodes whose leases and acknowledgements count."""
        return self.peers.router.default.core.members.voters

    def is_gone(self, peer: int) -> bool:
        """Return whether a peer seems to have ended. The port of one that has said so need not be closed."""
        peers = self.peers
        return peer not in peers.up and (
            peers.has_exited(peer) or self._goodbyes.get(peer, -1) >= peers.incarnation_of(peer)
        )

    def on_goodbye(self, peer: int, incarnation: int) -> None:
        """Note that a peer stops, and has closed its subscribers."""
        self._goodbyes[peer] = incarnation

    def _holder(self, node: int) -> _Holder:
        if node not in self._holders:  # It may have a lease from this node's previous incarnation.
            self._holders[node] = _Holder(self.context.started_ns + LEASE_NS)
        return self._holders[node]

    def on_report(self, reporter: int, number: int, report: GapReport) -> None:
        """Handle a peer's report."""
        self.record(reporter, report, partial(self._send_ack, reporter))

    def record(self, reporter: int, report: GapReport, send: Callable[[GapAck], None]) -> None:
        """Record a gap, and acknowledge it once its node can deliver nothing without knowing of it."""
        ack, key = GapAck(report.incarnation, report.number, report.node), (reporter, report.node)
        if report.node == self.context.node:
            self.on_missed(report.missed)
            send(ack)
        elif not self._has_left and not (key in self._pending and self._pending[key].ack == ack):
            holder = self._holder(report.node)
            holder.missed.merge(report.missed, self.context.now_ns)
            holder.recorded += 1
            self._pending[key] = _Pending(ack, holder.recorded, holder.lease_ends_ns, send)
            if holder.seen == holder.sent:
                self._grant(report.node, holder)
            self._acknowledge_due()

    def _acknowledge_due(self) -> None:
        due = {
            key: each
            for key, each in self._pending.items()
            if self.context.now_ns >= each.due_ns
            or self._holders[each.ack.node].seen >= each.gap
            or self.is_gone(each.ack.node)
        }
        self._pending = {key: each for key, each in self._pending.items() if key not in due}
        self._timer.set(min((each.due_ns for each in self._pending.values()), default=NEVER))
        for each in due.values():
            each.send(each.ack)

    def _send_ack(self, reporter: int, ack: GapAck) -> None:
        if reporter in self.peers.up:
            self.context.send(reporter, 0, KIND_GAP_ACK, encode(ack))

    def on_request(self, peer: int, number: int, request: LeaseRequest) -> None:
        """Tell a peer its gaps. It gets a lease unless it has not seen the last ones, and so may be deaf."""
        holder = self._holder(peer)
        if request.witness_incarnation == self.context.incarnation and request.seen > holder.seen:
            holder.seen = request.seen
            if holder.seen == holder.recorded:
                holder.missed = ChannelHistory()
        self._grant(peer, holder, request if holder.seen == holder.sent and not self._has_left else None)
        if self._pending:
            self._acknowledge_due()

    def _grant(self, peer: int, holder: _Holder, request: LeaseRequest | None = None) -> None:
        if peer not in self.peers.up:
            return
        context, holder.sent = self.context, holder.recorded
        if request is not None:
            holder.lease_ends_ns = context.now_ns + LEASE_NS
        grant = LeaseGrant(
            context.incarnation,
            context.now_ns - context.started_ns,
            holder.recorded,
            holder.missed.report(context.now_ns) if holder.seen < holder.recorded else None,
            request,
            None if request is None else self.feed.promise(peer),
            self._has_left,
        )
        context.send(peer, 0, KIND_LEASE_GRANT, encode(grant))

    def leave(self, grantors: Iterable[int]) -> None:
        """Tell the holders and `grantors` of leases that this node stops, and record no further gap."""
        if not self._has_left:
            self._has_left = True
            for peer in sorted({*self._holders, *grantors}):
                self._grant(peer, self._holder(peer))
