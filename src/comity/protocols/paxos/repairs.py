"""Background catch-up, the receiving side: rewrites the registers for which a higher ballot was offered.

A repair is an ordinary round that changes nothing. An offer carries no values, so a late one cannot bring
back a deleted key.
"""

from comity.protocols.paxos.messages import Offer, Offered
from comity.protocols.paxos.offers import OFFER_BYTES
from comity.protocols.paxos.proposer_table import ProposerTable
from comity.protocols.paxos.slots import PendingOperation
from comity.replica import NodeId


class Repairs:
    """Runs the repairs of one offer at a time."""

    def __init__(self, proposers: ProposerTable) -> None:
        self._proposers = proposers
        self.received: dict[NodeId, Offer] = {}
        """The latest offer of each sender that has not been handled."""
        self._running: list[PendingOperation] = []

    def on_offer(self, sender: NodeId, item: Offer) -> None:
        """Keep an offer until the running repairs have ended, and raise our ballots above it."""
        highest = max((ballot[0] for _, ballot in item.entries), default=0)
        if self._proposers.common.observe_counter(sender, item, highest):
            self.received[sender] = item

    @property
    def is_running(self) -> bool:
        """Whether a repair has yet to end."""
        return not all(pending.abandoned for pending in reversed(self._running))

    def start(self, now_ns: int) -> None:
        """Handle and answer the received offers, up to the first that needs repairs.

        The answer need not wait for them: only a restart or a new view ends them early, and a scan follows.
        """
        outbox = self._proposers.outbox
        while self.received and not self.is_running:
            sender = next(iter(self.received))
            offer = self.received.pop(sender)
            if offer.wants_all:
                self._proposers.offers.scan_for(now_ns, [sender])
            is_local = sender == outbox.node
            answers = outbox.local_responses if is_local else outbox.responses.setdefault(sender, [])
            answers.append(Offered(offer.number, self._repair(now_ns, offer)))

    def on_view_change(self) -> None:
        """Forget the offers and repairs of the old view."""
        self.received, self._running = {}, []

    def _repair(self, now_ns: int, offer: Offer) -> int:
        """Start a round for each key that is behind. Return the number of entries handled."""
        proposers, room = self._proposers, OFFER_BYTES
        self._running = []
        for count, (key, ballot) in enumerate(offer.entries):
            if room <= 0:
                return count
            held = proposers.acceptors.load(key)
            room -= len(held.value or b"")
            if held.accepted < ballot:
                # The round must outrank `ballot`, which a running round or a cached promise may not.
                if key in proposers.slots:
                    return count
                proposers.promise_cache.pop(key)
                proposers.report.count("repairs")
                self._running.append(PendingOperation(0, None, is_repair=True))
                proposers.enqueue(now_ns, key, self._running[-1])
        return len(offer.entries)
