"""Delivers the messages that peers have published, in order, and reports the ones that this node has missed.

`sender` describes the protocol.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.commands.pubsub.subscription_feed import SubscriptionFeed
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import encode
from comity.node.runtime.messages.publication import (
    KIND_PUBLICATION_ACK,
    MissedChannels,
    Publication,
    PublicationAck,
    StreamProbe,
    StreamState,
)


@dataclass(eq=False)
class _Stream:
    """The messages from one incarnation of a peer."""

    incarnation: int
    delivered: int = 0
    waiting: dict[int, Publication] = field(default_factory=dict)
    """The messages after `delivered`, by number."""
    lease_ends_ns: int = 0


@dataclass(eq=False)
class PublicationReceiver:
    """The receiving side of one node."""

    context: NodeContext
    feed: SubscriptionFeed
    deliver: Callable[[Publication], object]
    on_missed: Callable[[MissedChannels], None]
    _streams: dict[int, _Stream] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.feed.confirmation_listeners.append(self._deliver_waiting)

    def on_publication(self, peer: int, number: int, publication: Publication) -> None:
        """Handle a message that was published on another node."""
        if stream := self._stream(peer, publication.incarnation, publication.stream):
            self._accept(stream, publication)
            self._continue(peer, stream, publication.stream)

    def _accept(self, stream: _Stream, publication: Publication) -> None:
        if publication.number > stream.delivered:
            stream.waiting[publication.number] = publication

    def on_probe(self, peer: int, number: int, probe: StreamProbe) -> None:
        """Report the messages that a peer has skipped, and continue after them."""
        if stream := self._stream(peer, probe.incarnation, probe.stream):
            if probe.stream.skipped > stream.delivered:
                self.on_missed(probe.missed)
                self._skip(stream, probe.stream.skipped)
            self._continue(peer, stream, probe.stream)

    def _stream(self, peer: int, incarnation: int, state: StreamState) -> _Stream | None:
        """Return the stream of an incarnation, or None if a later one has begun."""
        stream = self._streams.get(peer)
        if stream is None or stream.incarnation < incarnation:
            stream = self._streams[peer] = _Stream(incarnation)
        elif stream.incarnation > incarnation:
            return None
        if state.acknowledged > stream.delivered:  # An earlier incarnation of this node has delivered them.
            self._skip(stream, state.acknowledged)
        if state.wants_counts:
            self.feed.on_counts_wanted(peer)
        return stream

    def _skip(self, stream: _Stream, last: int) -> None:
        stream.delivered = last
        stream.waiting = {number: each for number, each in stream.waiting.items() if number > last}

    def _continue(self, peer: int, stream: _Stream, state: StreamState) -> None:
        if state.receiver_incarnation == self.context.incarnation and state.skipped <= stream.delivered:
            stream.lease_ends_ns = max(stream.lease_ends_ns, state.lease_ends_ns)
        self._deliver_next(peer, stream)

    def _has_lease(self, stream: _Stream) -> bool:
        return self.context.now_ns < stream.lease_ends_ns

    def _deliver_next(self, peer: int, stream: _Stream) -> None:
        """Deliver what is due, and acknowledge it. One acknowledgement covers a peer's whole frame."""
        context, has_lease = self.context, self._has_lease(stream)
        while has_lease and (publication := stream.waiting.get(stream.delivered + 1)):
            if self.feed.is_unconfirmed(publication.channel, publication.sharded):
                break
            stream.delivered += 1
            self.deliver(stream.waiting.pop(stream.delivered))
        if (frame := context.frames.get(peer)) and frame[-1][1] == KIND_PUBLICATION_ACK:
            frame.pop()
        ack = PublicationAck(
            stream.incarnation, stream.delivered, context.incarnation, context.now_ns, has_lease
        )
        context.send(peer, 0, KIND_PUBLICATION_ACK, encode(ack))

    def _deliver_waiting(self) -> None:
        for peer, stream in self._streams.items():
            if stream.delivered + 1 in stream.waiting:
                self._deliver_next(peer, stream)
