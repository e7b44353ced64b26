"""Push-pull dissemination (Demers et al. 1987), with one message per peer and turn, except in catch-up.

A turn's writes are pushed at once to every peer, except those that have been sent too much since their last
message. In periodic anti-entropy rounds, a replica sends its version vector to some peers to pull the writes
that it lacks.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

from comity.protocols.gossip.buffer import CausalBuffer
from comity.protocols.gossip.log import DeltaLogs
from comity.protocols.gossip.membership import Membership, Peer
from comity.protocols.gossip.messages import Batch, Cells, EmptyGossip, Gossip, StagingGossip
from comity.protocols.gossip.options import GossipOptions
from comity.protocols.gossip.transfer import HASH_SPACE_SIZE, IncomingState
from comity.protocols.gossip.vectors import dominates, pointwise_max, sorted_pairs
from comity.replica import NEVER, CoreContext, NodeId, SeededRng

TRACKED_BYTES = 1024
"""Batches that are sent in a smaller message are cheaper to repeat than to track."""
MAX_TRACKED_BATCHES = 8192


class Exchange:
    """Schedules anti-entropy rounds and builds each turn's outgoing messages."""

    def __init__(
        self,
        context: CoreContext,
        options: GossipOptions,
        random: SeededRng,
        membership: Membership,
        logs: DeltaLogs,
        buffer: CausalBuffer,
        incoming: IncomingState,
    ) -> None:
        self.context = context
        self.options = options
        self.random = random
        self.membership = membership
        self.metadata = membership.metadata
        self.logs = logs
        self.states = logs.states
        self.buffer = buffer
        self.incoming = incoming
        """The receiving side of a full state transfer."""
        self.round_deadline_ns = self.retry_deadline_ns = NEVER
        """When the next round begins, and when to pull the missing dependencies of buffered batches."""
        self.sending_state_until_ns = 0
        """Until this time a peer may be receiving our full state, so the delta logs may grow larger."""
        self.advertised_vector: list[tuple[int, int]] = []
        """The version vector in this turn's messages. Empty while our membership is unconfirmed."""

    # -- rounds

    def pull_from_all(self, now_ns: int) -> None:
        """Pull from every peer at the end of this turn."""
        for peer in self.membership.peers.values():
            peer.send_pull = True
        self.schedule_round(now_ns)

    def pull_from_some(self, now_ns: int) -> None:
        """Schedule pulls from `fanout` random peers, preferring those known to be ahead.

        If no peer is ahead, the buffered out-of-order batches are dropped.
        """
        ahead = self.random.shuffled(self.membership.peers_ahead())
        # No peer has the buffered batches' dependencies; they may have been lost with a removed node.
        if not ahead:
            self.buffer.clear()
        others = [peer for peer in self.membership.peers.values() if peer not in ahead]
        for peer in [*ahead, *self.random.shuffled(others)][: self.options.fanout]:
            peer.send_pull = True
        self.schedule_round(now_ns)

    def pull_missing_dependencies(self, now_ns: int) -> None:
        """Schedule a pull from one peer if buffered batches are still missing their dependencies."""
        self.retry_deadline_ns = NEVER
        peers = self.membership.peers
        if self.buffer.count and peers and not self.incoming.receiving:
            self.random.shuffled(self.membership.peers_ahead() or list(peers.values()))[0].send_pull = True
            self.retry_deadline_ns = now_ns + self.options.round_ns

    def request_next_chunk(self, now_ns: int) -> None:
        """Schedule a request for the next chunk of the full state, from a different peer if possible."""
        if self.context.is_arriving(self.incoming.source):
            self.incoming.expect_chunk_from(now_ns, self.incoming.source)
            return
        self.incoming.on_timeout()
        sources = self.membership.state_transfer_sources(
            self.incoming.source, self.incoming.goal, now_ns - self.options.alone_ns
        )
        if sources:
            source = self.random.pick(sources)
            source.send_status = True
            self.incoming.expect_chunk_from(now_ns, source.node)
        else:
            self.incoming.expect_chunk_from(now_ns, 0)
            self.pull_from_all(now_ns)

    def schedule_round(self, now_ns: int) -> None:
        """Schedule the next round, less often when idle, and with jitter to desynchronize the nodes."""
        if not self.membership.peers and not (self.metadata.transfer and self.membership.is_member):
            self.round_deadline_ns = NEVER
            return
        interval_ns = self.options.idle_ns if self.is_idle() else self.options.round_ns
        self.round_deadline_ns = now_ns + interval_ns * 3 // 4 + self.random.below(interval_ns // 2 + 1)

    def is_idle(self) -> bool:
        """Return True if all peers are known to be in sync and no background work is pending."""
        return (
            not self.buffer.count
            and not self.states.collectable
            and not self.logs.backlog.has_unneeded_blocks
            and self.states.scan_cursor < 0
            and self.membership.ready
            and self.membership.in_sync()
            and all(peer.delivered_report is not None for peer in self.membership.peers.values())
        )

    def expedite_round(self, now_ns: int) -> None:
        """Bring the next round forward to within `round_ns`, because replicas now differ."""
        if self.membership.peers:
            self.round_deadline_ns = min(self.round_deadline_ns, now_ns + self.options.round_ns)

    # -- messages

    def messages(self, now_ns: int, published: Batch | None) -> Iterator[tuple[NodeId, Gossip]]:
        """Yield this turn's (peer, message) pairs. `published` is the batch of this turn's writes, if any."""
        confirmed = self.membership.confirmed
        self.advertised_vector = sorted_pairs(self.metadata.vector) if confirmed else []
        pushed: Gossip | None = None
        for peer in self.membership.peers.values():
            news = [published] if published is not None and self.may_push(peer, published) else []
            if peer.pull_received or peer.send_pull or peer.send_status or peer.chunk_requested >= 0:
                for message in self.messages_for(now_ns, peer, news):
                    yield peer.node, message
            elif news and confirmed:
                pushed = pushed or self.message(news)
                self.on_sent(now_ns, peer, news, news[0].size_bytes)
                yield peer.node, pushed

    def on_sent(self, now_ns: int, peer: Peer, batches: list[Batch], size_bytes: int) -> None:
        """Record that batches of this total size are being sent to `peer`."""
        peer.unacked_bytes += size_bytes
        if size_bytes >= TRACKED_BYTES:
            if len(peer.large_sent_ns) >= MAX_TRACKED_BATCHES:
                peer.large_sent_ns = dict(list(peer.large_sent_ns.items())[MAX_TRACKED_BATCHES // 2 :])
            peer.large_sent_ns.update(((batch.origin, batch.last), now_ns) for batch in batches)

    def not_in_transit(self, peer: Peer, batches: list[Batch]) -> list[Batch]:
        """Return the batches that are not already on their way to `peer`."""
        return [
            batch
            for batch in batches
            if (sent_ns := peer.large_sent_ns.get((batch.origin, batch.last))) is None
            or not self.context.in_transit(peer.node, sent_ns)
        ]

    def is_receiving(self) -> bool:
        """Return True if a large message is arriving. A pull could make another peer send the same data."""
        return any(map(self.context.is_arriving, self.membership.peers))

    def may_push(self, peer: Peer, batch: Batch) -> bool:
        """Return True if `batch` may be pushed to `peer`, given the limit on data sent since its last
        message.
        """
        limit = self.options.max_unheard_bytes
        return not peer.unacked_bytes or peer.unacked_bytes + batch.size_bytes <= limit

    def on_requests(self, now_ns: int, peer: Peer, message: Gossip) -> None:
        """Record what a peer asks for, and what it thereby acknowledges."""
        peer.pull_vector = peer.reported_vector
        if type(message) is StagingGossip and self.logs.is_behind(peer.reported_vector):
            peer.pull_vector = dict(message.staged)
        self.logs.backlog.on_peer_status(
            now_ns, message.ready and type(message) is Gossip, peer.reported_vector
        )
        if peer.deltas and peer.deltas.acknowledge(now_ns, partial(dominates, peer.pull_vector)):
            peer.pull_received = True
        elif message.pull:
            peer.pull_received = True
            peer.deltas.restart_if_lost(partial(self.context.in_transit, peer.node))
        if message.wanted >= 0:
            peer.chunk_requested = message.wanted
            if not peer.chunks.acknowledge(now_ns, lambda end: end <= message.wanted):
                peer.chunks.restart_if_lost(partial(self.context.in_transit, peer.node))

    def messages_for(self, now_ns: int, peer: Peer, news: list[Batch]) -> Iterator[Gossip]:
        """Yield the messages that answer a peer's pending requests and carry ours, and clear those flags."""
        batches, more, behind, part = news, False, False, self.next_chunk(now_ns, peer)
        if self.membership.confirmed and peer.pull_received and peer.deltas.has_room:
            batches, more, behind = self.next_batches(now_ns, peer, news)
        else:
            self.on_sent(now_ns, peer, news, sum(batch.size_bytes for batch in news))
        wanted = self.incoming.cursor_for(peer.node) if peer.send_status else -1
        pull = peer.send_pull and not self.is_receiving()
        yield self.message(batches, more=more, pull=pull, behind=behind, wanted=wanted, part=part)
        cells = self.states.cells
        while more and peer.deltas.has_room and not cells.full:
            batches, more, _ = self.next_batches(now_ns, peer, [])
            yield self.message(batches, more=more)
        while not cells.full and (part := self.next_chunk(now_ns, peer)):
            yield self.message([], part=part)
        peer.pull_received = peer.send_pull = peer.send_status = False
        peer.chunk_requested = -1

    def next_batches(self, now_ns: int, peer: Peer, news: list[Batch]) -> tuple[list[Batch], bool, bool]:
        """Return (batches, more, behind) for the next message that answers a pull, and record it as sent."""
        vector = pointwise_max(peer.pull_vector, peer.deltas.next_position({}))
        batches, more, behind = self.logs.missing_batches(vector, self.options.max_message_bytes)
        if more:
            peer.deltas.on_sent(now_ns, {**vector, **{batch.origin: batch.last for batch in batches}})
        if len(needed := self.not_in_transit(peer, batches)) < len(batches):
            batches, more = needed + [batch for batch in news if batch not in needed], False
        self.on_sent(now_ns, peer, batches, sum(batch.size_bytes for batch in batches))
        return batches, more, behind

    def next_chunk(self, now_ns: int, peer: Peer) -> Cells | None:
        """Return the next chunk of the full state that may go to a peer, and record it as sent."""
        if peer.chunk_requested < 0 or not (self.membership.confirmed and self.metadata.joined):
            return None
        if self.incoming.staging.is_merging:  # The stored keys lack writes that our vector covers.
            return None
        start = peer.chunks.next_position(peer.chunk_requested)
        if start == HASH_SPACE_SIZE or not peer.chunks.has_room:
            return None
        part = self.read_chunk(now_ns, start)
        peer.chunks.on_sent(now_ns, part.end or HASH_SPACE_SIZE)
        return part

    def message(self, batches: list[Batch], **more: Any) -> Gossip:
        """Build a message with `batches` and this replica's current status."""
        metadata = self.metadata
        admitted = sorted_pairs(metadata.admitted)
        kind: type[Gossip] = EmptyGossip if self.membership.reports_empty() else Gossip
        if self.incoming.staged is not None:
            kind, more["staged"] = StagingGossip, sorted_pairs(self.incoming.reached)
        return kind(
            metadata.view.epoch,
            metadata.joined,
            self.membership.ready,
            self.advertised_vector,
            admitted,
            batches,
            **more,
        )

    def read_chunk(self, now_ns: int, start: int) -> Cells:
        """Read one message's worth of the full state, starting at key hash `start`."""
        self.sending_state_until_ns = now_ns + 20 * self.options.round_ns
        transfer = self.metadata.transfer
        # If we are in a transfer ourselves, our keys may reflect writes beyond our own vector.
        horizon = (
            sorted_pairs(pointwise_max(self.metadata.vector, transfer.horizon))
            if transfer
            else self.advertised_vector
        )
        end, cells = self.states.read_chunk(start, self.options.max_message_bytes)
        return Cells(start, end, self.advertised_vector, horizon, cells)
