"""A replica's diagnostics: recent events, event counts and dropped messages."""

from collections import deque
from typing import Any

from comity.replica.core import CoreContext
from comity.replica.effects import NodeId
from comity.replica.errors import Contradiction, InvariantBroken

HISTORY_EVENTS = 40
"""The number of recent events that are attached to an invariant failure."""


class DebugTrail:
    """A ring buffer of a replica's recent events, attached to invariant failures."""

    def __init__(self, owner: str) -> None:
        self.owner = owner
        """The replica's name in error messages."""
        self.latest: deque[tuple[Any, ...]] = deque(maxlen=HISTORY_EVENTS)

    def remember(self, *event: Any) -> None:
        """Record an event for inclusion in invariant failures."""
        self.latest.append(event)

    def events(self) -> tuple[str, ...]:
        """Return the recent events as text, oldest first."""
        return tuple(" ".join(map(str, event)) for event in self.latest)

    def broken(self, what: str) -> InvariantBroken:
        """Return the exception for a violated invariant, with the recent events attached."""
        return InvariantBroken(f"{self.owner}: {what}", self.events())

    def contradicted(self, what: str) -> Contradiction:
        """Return the exception for a message that conflicts with committed entries."""
        return Contradiction(f"{self.owner}: {what}", self.events())


class Report(DebugTrail):
    """A replica's event counters, dropped-message counters and recent events."""

    def __init__(self, protocol: str, context: CoreContext, event_prefix: str = "") -> None:
        super().__init__(f"{protocol} replica {context.node} of {context.group}")
        self.protocol = protocol
        self.context = context
        self.counts: dict[str, int] = {}
        """Event counts, by name."""
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""
        self.event_prefix = event_prefix or protocol

    def count(self, what: str, by: int = 1) -> None:
        """Increment the counter named `what`."""
        self.counts[what] = self.counts.get(what, 0) + by

    def drop(self, sender: NodeId, message: Any, reason: str) -> None:
        """Count and log an invalid message from a peer."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        kind = type(message).__name__
        self.context.note(f"{self.event_prefix}.dropped", sender=sender, message_type=kind, reason=reason)
