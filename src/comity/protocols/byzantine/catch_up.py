"""Replicas at different heights: who is behind is sent the decisions that it lacks, with their proofs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from comity.protocols.byzantine.block_store import BlockStore
from comity.protocols.byzantine.messages import Certificate, Proposal, Status, Vote
from comity.replica import Effects, NodeId, Send

Said = Vote | Proposal | Certificate
AHEAD, KEPT = 3, 8
"""Of heights so far ahead, the last so many messages of each peer are kept."""
AT_ONCE = 64
"""Decisions: their signatures are checked in one turn."""


class CatchUp:
    """Helps who is behind this replica, and asks who is ahead."""

    def __init__(self, ledger: BlockStore, effects: Callable[[], Effects]) -> None:
        self.ledger, self.effects = ledger, effects
        self.options = ledger.charter.options
        self.early: dict[NodeId, deque[Said]] = {}
        self._asked: dict[NodeId, int] = {}
        """For which height each was last asked."""
        self._helped: dict[NodeId, tuple[int, int]] = {}
        """Up to which height each was last sent decisions, and when."""

    def status(self) -> Status:
        """Where this replica stands."""
        return Status(self.ledger.last + 1, self.ledger.base.height)

    def keep(self, peer: NodeId, message: Said) -> None:
        """It is about a later height. Once an honest replica is there, this one has missed something."""
        near = message.height <= self.ledger.last + 1 + AHEAD
        if near:
            self.early.setdefault(peer, deque(maxlen=KEPT)).append(message)
        if not near or len(self.early) > self.ledger.charter.liars:
            self.ask(peer)

    def due(self) -> tuple[NodeId, Said] | None:
        """Take out a message whose height has come."""
        for peer, messages in self.early.items():
            for at, message in enumerate(messages):
                if message.height <= self.ledger.last + 1:
                    del messages[at]
                    if not messages:
                        del self.early[peer]
                    return peer, message
        return None

    def ask(self, peer: NodeId) -> None:
        """Once a height; later all are asked again."""
        if self._asked.get(peer) != self.ledger.last:
            self._asked[peer] = self.ledger.last
            self.effects().send.append(Send(peer, self.status()))

    def help(self, now_ns: int, peer: NodeId, height: int, *, gone: bool) -> None:
        """Send some decisions from that height on, unless they have just left; then how many more there
        are. gone: the peer has left, and learns of nothing after that."""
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
