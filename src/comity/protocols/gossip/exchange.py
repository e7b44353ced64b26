"""Who is asked when, and told what: one message a peer a turn.

Push and pull as in Demers et al. 1987: the writes of a turn go to every peer at once, and in rounds a
replica asks some peers, with its version vector, for what it lacks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from comity.protocols.gossip.buffer import Buffer
from comity.protocols.gossip.log import DeltaLogs
from comity.protocols.gossip.membership import Membership, Peer
from comity.protocols.gossip.messages import Batch, Cells, Gossip
from comity.protocols.gossip.options import GossipOptions
from comity.protocols.gossip.transfer import IncomingState
from comity.protocols.gossip.vectors import merged, pairs
from comity.replica import NEVER, NodeId, SeededRng


class Exchange:
    """The rounds of this replica, and the messages of a turn."""

    def __init__(
        self,
        options: GossipOptions,
        random: SeededRng,
        membership: Membership,
        logs: DeltaLogs,
        buffer: Buffer,
        incoming: IncomingState,
    ) -> None:
        self.options = options
        self.random = random
        self.membership = membership
        self.book = membership.book
        self.logs = logs
        self.states = logs.states
        self.buffer = buffer
        self.incoming = incoming
        self.round_due_ns = NEVER
        self.sending_until_ns = 0
        """Until then somebody may be receiving the full state, and will need the deltas since it began."""
        self.told: list[tuple[int, int]] = []
        """The vector, as this turn's messages tell it."""

    # -- rounds

    def ask_everyone(self, now_ns: int) -> None:
        """Hear from every peer, at the end of this turn."""
        for peer in self.membership.peers.values():
            peer.ask = True
        self.schedule_round(now_ns)

    def ask_some(self, now_ns: int) -> None:
        """Ask some peers, first those who are known to have more."""
        ahead = self.random.shuffled(self.membership.ahead())
        if not ahead:  # A node that was removed may have taken along what the buffered batches wait for.
            self.buffer.clear()
        others = [peer for peer in self.membership.peers.values() if peer not in ahead]
        for peer in [*ahead, *self.random.shuffled(others)][: self.options.fanout]:
            peer.ask = True
        self.schedule_round(now_ns)

    def schedule_round(self, now_ns: int) -> None:
        """Set the next round: seldom while nobody lacks anything, at random, so that nodes part."""
        if not self.membership.peers:
            self.round_due_ns = NEVER
            return
        interval_ns = self.options.idle_ns if self.idle() else self.options.round_ns
        self.round_due_ns = now_ns + interval_ns * 3 // 4 + self.random.below(interval_ns // 2 + 1)

    def idle(self) -> bool:
        """Whether everyone is known to have what is here, and nothing waits."""
        return (
            not self.buffer.count
            and not self.states.collectable
            and self.states.scan_at < 0
            and self.membership.ready
            and self.membership.in_step()
            and all(peer.counted is not None for peer in self.membership.peers.values())
        )

    def hurry(self, now_ns: int) -> None:
        """Something differs now: do not wait for an idle round."""
        if self.membership.peers:
            self.round_due_ns = min(self.round_due_ns, now_ns + self.options.round_ns)

    # -- messages

    def messages(self, now_ns: int, published: Batch | None) -> Iterator[tuple[NodeId, Gossip]]:
        """What is to be said now, and to whom. `published` are the writes of this turn."""
        confirmed = self.membership.confirmed
        self.told = pairs(self.book.vector) if confirmed else []
        pushed: Gossip | None = None
        for peer in self.membership.peers.values():
            news = [published] if published is not None and self.may_push(peer, published) else []
            if peer.asks or peer.ask or peer.tell or peer.wants >= 0:
                yield peer.node, self.conversation(now_ns, peer, news)
            elif news and confirmed:
                pushed = pushed or self.message(news)
                peer.unheard_bytes += news[0].size_bytes
                yield peer.node, pushed

    def may_push(self, peer: Peer, batch: Batch) -> bool:
        """Whether a peer is sent writes unasked: not one that has long been silent."""
        most = self.options.max_unheard_bytes
        return not peer.unheard_bytes or peer.unheard_bytes + batch.size_bytes <= most

    def conversation(self, now_ns: int, peer: Peer, batches: list[Batch]) -> Gossip:
        """What this peer is told, and asked."""
        more = behind = False
        part: Cells | None = None
        if self.membership.confirmed:
            if peer.wants >= 0 and self.book.joined:
                part = self.read_cells(now_ns, peer.wants)
            if peer.asks:
                batches, more, behind = self.logs.lacking(peer.reported, self.options.max_message_bytes)
        peer.unheard_bytes += sum(batch.size_bytes for batch in batches)
        wanted = self.incoming.wanted(peer.node) if peer.tell else -1
        message = self.message(batches, more=more, pull=peer.ask, behind=behind, wanted=wanted, part=part)
        peer.asks = peer.ask = peer.tell = False
        peer.wants = -1
        return message

    def message(self, batches: list[Batch], **more: Any) -> Gossip:
        """A message of this replica as it stands."""
        book = self.book
        admitted = pairs(book.admitted)
        return Gossip(
            book.view.epoch, book.joined, self.membership.ready, self.told, admitted, batches, **more
        )

    def read_cells(self, now_ns: int, start: int) -> Cells:
        """The cells from a hash on that fit into a message."""
        self.sending_until_ns = now_ns + 20 * self.options.round_ns
        transfer = self.book.transfer
        horizon = pairs(merged(self.book.vector, transfer.horizon)) if transfer else self.told
        end, cells = self.states.part(start, self.options.max_message_bytes)
        return Cells(start, end, self.told, horizon, cells)
