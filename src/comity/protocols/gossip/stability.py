"""Causal stability, which determines when deltas and tombstones can be discarded.

Baquero, Almeida & Shoker 2014, 2017: a write is causally stable at a replica when every message delivered
there from now on causally follows it. A peer's report that it has the write is not enough, because concurrent
writes known to that peer may still be in flight. So a report (a version vector) counts only once all its
writes have been delivered here too, and only in the current view.
"""

from comity.protocols.gossip.log import DeltaLogs
from comity.protocols.gossip.membership import Membership, Peer
from comity.protocols.gossip.records import Bookkeeping
from comity.protocols.gossip.vectors import Counts, dominates, pointwise_max


class Stability:
    """Computes the stable version vector from the vectors that peers report."""

    def __init__(self, metadata: Bookkeeping, membership: Membership, logs: DeltaLogs) -> None:
        self.metadata = metadata
        self.membership = membership
        self.logs = logs

    def on_report(self, peer: Peer, report: Counts) -> None:
        """Record a peer's durable version vector, and advance stability if possible."""
        peer.latest_report = report
        if peer.pending_report is None:
            peer.pending_report = report
        self.adopt_delivered_reports()

    def is_delivered(self, report: Counts) -> bool:
        """Return True if every write in a peer's `report` has been delivered here."""
        return dominates(self.metadata.vector, report)

    def adopt_delivered_reports(self) -> None:
        """Adopt each peer's newest reported vector whose writes are all delivered here, and advance
        stability.
        """
        changed = False
        for peer in self.membership.peers.values():
            if peer.latest_report is not None and self.is_delivered(peer.latest_report):
                peer.delivered_report, peer.pending_report, peer.latest_report = (
                    peer.latest_report,
                    None,
                    None,
                )
                changed = True
            elif peer.pending_report is not None and self.is_delivered(peer.pending_report):
                peer.delivered_report, peer.pending_report = peer.pending_report, peer.latest_report
                changed = True
        if changed or not self.membership.peers:
            self.advance()

    def delivered_everywhere(self) -> Counts | None:
        """Return the version vector of the writes that every node has, or None if a peer has no usable
        report.
        """
        result = dict(self.metadata.vector)
        for peer in self.membership.peers.values():
            counted = peer.delivered_report
            if counted is None:
                return None
            for origin, count in result.items():
                known = counted.get(origin, 0)
                if known < count:
                    result[origin] = known
        return result

    def advance(self) -> None:
        """Raise the stable vector, and drop the logged batches that it covers."""
        stable = self.delivered_everywhere()
        if stable is not None:
            self.metadata.stable = pointwise_max(self.metadata.stable, stable)
            self.logs.forget_stable()

    def collect_tombstones(self, limit: int) -> int:
        """Collect the tombstones of up to `limit` keys whose writes are all stable. Return the number of
        keys.
        """
        if not self.membership.ready or not self.logs.evicted_are_stable():
            return 0
        return self.logs.states.collect_tombstones(limit, self.metadata.vector, self.metadata.stable)
