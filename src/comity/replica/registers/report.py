"""Diagnostics of a replica in a protocol that replicates each key separately."""

from __future__ import annotations

from collections import deque
from typing import Any

from comity.replica.core import CoreContext
from comity.replica.effects import NodeId
from comity.replica.errors import InvariantBroken

HISTORY_EVENTS = 40
"""The number of recent events that are attached to an invariant failure."""


class Report:
    """A replica's event counters, dropped-message counters and recent events."""

    def __init__(self, protocol: str, context: CoreContext) -> None:
        self.protocol = protocol
        self.context = context
        self.counts: dict[str, int] = {}
        """Event counts, by name."""
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""
        self.events: deque[tuple[Any, ...]] = deque(maxlen=HISTORY_EVENTS)

    def count(self, what: str, by: int = 1) -> None:
        """Increment the counter named `what`."""
        self.counts[what] = self.counts.get(what, 0) + by

    def drop(self, sender: NodeId, message: Any, reason: str) -> None:
        """Count and log an invalid message from a peer."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        event = f"{self.protocol}.dropped"
        self.context.note(event, sender=sender, message_type=type(message).__name__, reason=reason)

    def remember(self, *event: Any) -> None:
        """Record an event for inclusion in invariant failures."""
        self.events.append(event)

    def broken(self, what: str) -> InvariantBroken:
        """Return the exception for a violated invariant, with the recent events attached."""
        context = self.context
        events = tuple(" ".join(map(str, event)) for event in self.events)
        return InvariantBroken(f"{self.protocol} replica {context.node} of {context.group}: {what}", events)
