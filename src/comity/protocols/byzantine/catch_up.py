"""Catch-up between replicas at different heights, by sending the missing commit certificates."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from comity.protocols.byzantine.block_store import BlockStore
from comity.protocols.byzantine.messages import Certificate, Proposal, Status, Vote
from comity.replica import Effects, NodeId, Send

ConsensusMessage = Vote | Proposal | Certificate
MAX_HEIGHTS_AHEAD, MAX_BUFFERED_PER_PEER = 3, 8
"""How many heights ahead messages are buffered, and how many per peer."""
MAX_DECISIONS_PER_BATCH = 64
"""The maximum number of decisions per batch. The receiver verifies them all in one turn."""


class CatchUp:
    """Sends decisions to lagging peers, requests them from peers ahead, and buffers early messages."""

    def __init__(self, block_store: BlockStore, effects: Callable[[], Effects]) -> None:
        self.block_store, self.effects = block_store, effects
        self.options = block_store.charter.options
        self.early_messages: dict[NodeId, deque[ConsensusMessage]] = {}
        """Each peer's buffered messages for heights that this replica has not reached."""
        self._height_at_last_request: dict[NodeId, int] = {}
        """For each peer, our last decided height when we last asked it."""
        self._last_sent_by_peer: dict[NodeId, tuple[int, int]] = {}
        """For each peer, the last height sent to it and the time of sending."""

    def status(self) -> Status:
        """Return a message with this replica's next height and compaction point."""
        return Status(self.block_store.last_height + 1, self.block_store.base.height)

    def buffer(self, peer: NodeId, message: ConsensusMessage) -> None:
        """Buffer a message for a later height, and request decisions if we appear to be behind."""
        near = message.height <= self.block_store.last_height + 1 + MAX_HEIGHTS_AHEAD
        if near:
            self.early_messages.setdefault(peer, deque(maxlen=MAX_BUFFERED_PER_PEER)).append(message)
        # With more than f peers ahead, at least one is honest.
        if not near or len(self.early_messages) > self.block_store.charter.max_faulty:
            self.request_decisions(peer)

    def pop_ready(self) -> tuple[NodeId, ConsensusMessage] | None:
        """Remove and return a buffered (peer, message) whose height has been reached, or None."""
        for peer, messages in self.early_messages.items():
            for at, message in enumerate(messages):
                if message.height <= self.block_store.last_height + 1:
                    del messages[at]
                    if not messages:
                        del self.early_messages[peer]
                    return peer, message
        return None

    def request_decisions(self, peer: NodeId) -> None:
        """Request missing decisions from `peer` by sending our status, at most once per height."""
        if self._height_at_last_request.get(peer) != self.block_store.last_height:
            self._height_at_last_request[peer] = self.block_store.last_height
            self.effects().send.append(Send(peer, self.status()))

    def send_decisions(self, now_ns: int, peer: NodeId, height: int, *, gone: bool) -> None:
        """Send `peer` the commit certificates of a batch of blocks from `height` on, followed by our status.

        Nothing is sent if that height was sent within the last half retry interval, and only the status if it
        has been compacted. A peer that was removed from the group (`gone`) gets no blocks decided after its
        removal, and no status once the batch reaches them.
        """
        block_store, send = self.block_store, self.effects().send
        last, then_ns = self._last_sent_by_peer.get(peer, (-1, 0))
        if height <= last and now_ns - then_ns < self.options.retry_ns // 2:
            return
        room, last = self.options.chunk_bytes, height
        if height > block_store.base.height:
            for last in range(height, min(height + MAX_DECISIONS_PER_BATCH, block_store.last_height + 1)):
                decision = block_store.decision_at(last)
                before = (
                    block_store.decision_at(last - 1)
                    if last - 1 > block_store.base.height
                    else block_store.base
                )
                if gone and peer not in before.charter.replicas:
                    return
                send.append(Send(peer, decision.certificate))
                if (room := room - len(decision.certificate.block)) <= 0:
                    break
        self._last_sent_by_peer[peer] = last, now_ns
        send.append(Send(peer, self.status()))
