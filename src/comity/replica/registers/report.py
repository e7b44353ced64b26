"""What a replica tells people about itself."""

from __future__ import annotations

from collections import deque
from typing import Any

from comity.replica.core import CoreContext
from comity.replica.effects import NodeId
from comity.replica.errors import InvariantBroken

HISTORY_EVENTS = 40


class Report:
    """How often something happened, which messages were dropped, and the last events."""

    def __init__(self, protocol: str, context: CoreContext) -> None:
        self.protocol = protocol
        self.context = context
        self.counts: dict[str, int] = {}
        """What happened how often."""
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""
        self.events: deque[tuple[Any, ...]] = deque(maxlen=HISTORY_EVENTS)

    def count(self, what: str, by: int = 1) -> None:
        """It happened once more."""
        self.counts[what] = self.counts.get(what, 0) + by

    def drop(self, sender: NodeId, message: Any, reason: str) -> None:
        """Illegal input from a peer is counted and noted, never raised."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        event = f"{self.protocol}.dropped"
        self.context.note(event, sender=sender, message_type=type(message).__name__, reason=reason)

    def remember(self, *event: Any) -> None:
        """Keep an event for the report of a broken invariant."""
        self.events.append(event)

    def broken(self, what: str) -> InvariantBroken:
        """The error to raise where an invariant does not hold."""
        context = self.context
        events = tuple(" ".join(map(str, event)) for event in self.events)
        return InvariantBroken(f"{self.protocol} replica {context.node} of {context.group}: {what}", events)
