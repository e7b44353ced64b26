"""Tells a coordinator that was cut off how its transactions have ended.

A migration waits until its source has no outcomes, so groups drop those that no coordinator collects. But a
client may wait for longer. Every node that drops an outcome from a replica therefore keeps a copy in memory,
which outlives the group and its leader. Only the reply to the client depends on the copies.
"""

from dataclasses import dataclass, field

from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.outcome import OutcomeQuery, OutcomeReport
from comity.protocols.two_phase import Name
from comity.replica import NEVER


@dataclass(eq=False)
class MissedOutcomes:
    """A node's copies of garbage-collected outcomes, and its queries for those of its peers."""

    context: NodeContext
    peers: Peers
    _copies: dict[tuple[Name, int], tuple[OutcomeReport, int]] = field(default_factory=dict)
    """Each copy with its expiry time, by transaction and group, oldest first."""

    @property
    def deadline_ns(self) -> int:
        """When `update` must be called next."""
        return next(iter(self._copies.values()))[1] if self._copies else NEVER

    def update(self) -> None:
        """Keep the outcomes that the replicas have dropped, for as long as a client can wait."""
        context = self.context
        dropped, context.dropped_outcomes = context.dropped_outcomes, []
        for each in dropped:
            self._copies.setdefault((each.name, each.group), (each, context.now_ns + context.outage_limit_ns))
        while self.deadline_ns <= context.now_ns:
            del self._copies[next(iter(self._copies))]

    def ask(self, query: OutcomeQuery) -> list[OutcomeReport]:
        """Send a query to all peers, and return this node's own answers."""
        for peer in sorted(self.peers.up):
            self.context.send(peer, 0, messages.KIND_OUTCOME_QUERY, messages.encode(query))
        return self._find(query)

    def on_query(self, peer: int, _: int, query: OutcomeQuery) -> None:
        """Send a peer the copies that it asks for."""
        for report in self._find(query):
            self.context.send(peer, 0, messages.KIND_OUTCOME_REPORT, messages.encode(report))

    def _find(self, query: OutcomeQuery) -> list[OutcomeReport]:
        """Return the copies that answer a query."""
        return [kept[0] for group in query.groups if (kept := self._copies.get((query.name, group)))]
