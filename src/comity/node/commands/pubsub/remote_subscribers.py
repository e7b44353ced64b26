"""A copy of the other nodes' subscriber counts, from which PUBLISH and PUBSUB answer at once.

`comity.node.commands.pubsub.subscription_feed` is the sending side.
"""

from dataclasses import dataclass, field

from comity.node.commands.pubsub.pattern_index import PatternIndex
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import SECOND_NS

CHANNEL, PATTERN, SHARD_CHANNEL = KINDS = "", "p", "s"
"""The kinds of subscriptions, named by the prefix of their SUBSCRIBE command."""

EXPIRY_NS = 5 * SECOND_NS
"""The subscribers of a node that has sent no update for this long are no longer counted."""


@dataclass(eq=False)
class SubscriberCounts:
    """The subscriber counts of one peer, as of its update `sequence`."""

    incarnation: int
    sequence: int = 0
    expires_ns: int = 0
    is_partial: bool = False
    """Whether more counts are about to arrive."""
    by_kind: dict[str, dict[bytes, int]] = field(default_factory=lambda: {kind: {} for kind in KINDS})
    """The number of subscribers, by kind of subscription and then by channel or pattern."""
    patterns: PatternIndex = field(default_factory=PatternIndex)

    def set(self, kind: str, name: bytes, count: int) -> None:
        """Record the number of subscribers of a channel or pattern."""
        if count:
            if kind == PATTERN and name not in self.by_kind[kind]:
                self.patterns.add(name)
            self.by_kind[kind][name] = count
        elif self.by_kind[kind].pop(name, 0) and kind == PATTERN:
            self.patterns.remove(name)

    def receivers(self, channel: bytes, sharded: bool) -> int:
        """Return how often a message is delivered. Patterns do not match a `sharded` channel."""
        count = self.by_kind[SHARD_CHANNEL if sharded else CHANNEL].get(channel, 0)
        if not sharded and (by_pattern := self.by_kind[PATTERN]):
            count += sum([by_pattern[pattern] for pattern in self.patterns.matching(channel)])
        return count


@dataclass(eq=False)
class RemoteSubscribers:
    """The subscriber counts of all peers. Queries count only connected peers that refresh theirs."""

    context: NodeContext
    peers: Peers
    _by_peer: dict[int, SubscriberCounts] = field(default_factory=dict)
    _last_known: dict[int, SubscriberCounts] = field(default_factory=dict)
    """The latest counts of each peer, even if they have expired. They decide which messages it is sent."""
    _trusted_until_ns: dict[int, int] = field(default_factory=dict)
    """Until when each peer confirms no subscription that this node does not know."""
    _processes: list[SubscriberCounts] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.REMOTE_SUBSCRIBERS, self._expire)

    def receivers(self, channel: bytes, sharded: bool) -> int:
        """Return how often the other nodes deliver a message that is published on a channel."""
        return sum([counts.receivers(channel, sharded) for counts in self._reachable()])

    def is_wanted(self, peer: int, channel: bytes, sharded: bool) -> bool:
        """Return whether a peer may have a subscriber of a channel."""
        if self.context.now_ns >= self._trusted_until_ns.get(peer, 0):
            return True
        counts = self._last_known[peer]
        return counts.is_partial or counts.receivers(channel, sharded) > 0

    def trust(self, peer: int, incarnation: int, sequence: int, until_ns: int) -> None:
        """Rely on a peer's counts for a while, if they include one of its updates."""
        counts = self._last_known.get(peer)
        if counts is not None and counts.incarnation == incarnation and counts.sequence >= sequence:
            self._trusted_until_ns[peer] = until_ns

    def has_counts(self, peer: int) -> bool:
        """Return whether a peer's counts are current."""
        return peer in self._by_peer

    def counts(self, kind: str) -> list[dict[bytes, int]]:
        """Return for each other node the number of subscribers of each channel or pattern."""
        return [counts.by_kind[kind] for counts in self._reachable()]

    def set_processes(self, counts: list[SubscriberCounts]) -> None:
        """Replace the counts of the other disposable processes, which take the place of peers."""
        self._processes = counts

    def _reachable(self) -> list[SubscriberCounts]:
        return self._processes or [each for peer, each in self._by_peer.items() if peer in self.peers.up]

    def on_update(self, peer: int, number: int, update: messages.SubscriberUpdate) -> None:
        """Apply and acknowledge a peer's update, or report that an earlier one is missing."""
        counts = self._by_peer.get(peer)
        position = update.incarnation, update.sequence
        if counts is not None and position <= (counts.incarnation, counts.sequence):
            return
        if update.replaces:
            counts = self._by_peer[peer] = self._last_known[peer] = SubscriberCounts(update.incarnation)
        elif counts is None or position != (counts.incarnation, counts.sequence + 1):
            self._acknowledge(peer, update, applied=False)
            return
        for kind, name, count in update.counts:
            counts.set(kind, name, count)
        counts.sequence, counts.expires_ns = update.sequence, self.context.now_ns + EXPIRY_NS
        counts.is_partial = update.is_partial
        self._timer.advance(counts.expires_ns)
        self._acknowledge(peer, update, applied=True)

    def _acknowledge(self, peer: int, update: messages.SubscriberUpdate, *, applied: bool) -> None:
        ack = messages.SubscriberAck(update.incarnation, update.sequence, applied)
        self.context.send(peer, 0, messages.KIND_SUBSCRIBER_ACK, messages.encode(ack))

    def on_link_down(self, peer: int) -> None:
        """Stop counting a peer's subscribers, because it may come back without them."""
        self._by_peer.pop(peer, None)

    def _expire(self) -> None:
        now_ns = self.context.now_ns
        self._by_peer = {peer: each for peer, each in self._by_peer.items() if each.expires_ns > now_ns}
        self._timer.set(min((each.expires_ns for each in self._by_peer.values()), default=NEVER))
