"""The alert for keyspaces that cannot be read or written at this node.

Each node raises it by itself, because the usual cause is the loss of the majority that stores other alerts.
"""

from collections.abc import Callable
from dataclasses import dataclass

from comity.keyspaces.catalogue import Alert
from comity.node.runtime.alert_rules import KEYSPACE_UNAVAILABLE
from comity.node.runtime.context import NodeContext
from comity.node.status.readiness import Readiness
from comity.observe.availability import describe_faults
from comity.replica import NEVER
from comity.units import SECOND_NS

Send = Callable[[str, str, int, bool], None]
"""Takes an alert's name, text and start, and whether it fires."""


@dataclass(eq=False)
class AvailabilityAlert:
    """Fires once a fault has lasted for the rule's delay, and resolves when it ends."""

    context: NodeContext
    readiness: Readiness
    _faulty_since_ns: int = NEVER
    _alert: Alert | None = None

    @property
    def _name(self) -> str:
        return f"{KEYSPACE_UNAVAILABLE.name} node {self.context.node}"

    def alerts(self) -> dict[str, Alert]:
        """Return the alert by its name, if it fires."""
        return {} if self._alert is None else {self._name: self._alert}

    def evaluate(self, send: Send, is_silenced: bool) -> None:
        """Raise, update or resolve the alert."""
        context = self.context
        if is_silenced or not (text := "; ".join(describe_faults(self.readiness.availability()))):
            if self._alert is not None:
                send(self._name, "resolved", context.wall_ms, False)
            self._faulty_since_ns, self._alert = NEVER, None
            return
        self._faulty_since_ns = min(self._faulty_since_ns, context.now_ns)
        if context.now_ns - self._faulty_since_ns < KEYSPACE_UNAVAILABLE.pending_s * SECOND_NS:
            return
        if self._alert is None:
            context.log_event("alert", alert=self._name, text=text)
            send(self._name, text, context.wall_ms, True)
        self._alert = Alert(context.wall_ms if self._alert is None else self._alert.since_ms, text)
