"""Catch-up between replicas at different heights, by sending the missing commit certificates."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from comity.protocols.byzantine.block_store import BlockStore
from comity.protocols.byzantine.messages import Certificate, Proposal, Status, Vote
from comity.replica import Effects, NodeId, Send

Said = Vote | Proposal | Certificate
AHEAD, KEPT = 3, 8
"""How many heights ahead messages are buffered, and how many per peer."""
AT_ONCE = 64
"""The maximum number of decisions per batch. The receiver verifies them all in one turn."""


class CatchUp:
    """Sends decisions to lagging peers, requests them from peers ahead, and buffers early messages."""

    def __init__(self, ledger: BlockStore, effects: Callable[[], Effects]) -> None:
        self.ledger, self.effects = ledger, effects
        self.options = ledger.charter.options
        self.early: dict[NodeId, deque[Said]] = {}
        self._asked: dict[NodeId, int] = {}
        """For each peer, our last decided height when we last asked it."""
        self._helped: dict[NodeId, tuple[int, int]] = {}
        """For each peer, the last height sent to it and the time of sending."""

    def status(self) -> Status:
        """Return a message with this replica's next height and compaction point."""
        return Status(self.ledger.last + 1, self.ledger.base.height)

    def keep(self, peer: NodeId, message: Said) -> None:
        """Buffer a message for a later height, and request decisions if we appear to be behind."""
        near = message.height <= self.ledger.last + 1 + AHEAD
        if near:
            self.early.setdefault(peer, deque(maxlen=KEPT)).append(message)
        # With more than f peers ahead, at least one is honest.
        if not near or len(self.early) > self.ledger.charter.liars:
            self.ask(peer)

    def due(self) -> tuple[NodeId, Said] | None:
        """Remove and return a buffered (peer, message) whose height has been reached, or None."""
        for peer, messages in self.early.items():
            for at, message in enumerate(messages):
                if message.height <= self.ledger.last + 1:
                    del messages[at]
                    if not messages:
                        del self.early[peer]
                    return peer, message
        return None

    def ask(self, peer: NodeId) -> None:
        """Request missing decisions from `peer`, at most once per height. The retry timer covers losses."""
        if self._asked.get(peer) != self.ledger.last:
            self._asked[peer] = self.ledger.last
            self.effects().send.append(Send(peer, self.status()))

    def help(self, now_ns: int, peer: NodeId, height: int, *, gone: bool) -> None:
        """Send `peer` a batch of decisions from `height` on, unless just sent, followed by our status.

        If the peer was removed from the group (`gone`), it gets no decisions after its removal.
        """
        ledger, send = self.ledger, self.effects().send
        last, then_ns = self._helped.get(peer, (-1, 0))
        if height <= last and now_ns - then_ns < self.options.retry_ns // 2:
            return
        room, last = self.options.chunk_bytes, height
        if height > ledger.base.height:
            for last in range(height, min(height + AT_ONCE, ledger.last + 1)):
                decision = ledger.at(last)
                before = ledger.at(last - 1) if last - 1 > ledger.base.height else ledger.base
                if gone and peer not in before.charter.replicas:
                    return
                send.append(Send(peer, decision.certificate))
                if (room := room - len(decision.certificate.block)) <= 0:
                    break
        self._helped[peer] = last, now_ns
        send.append(Send(peer, self.status()))
