"""The notifications that not every destination has accepted yet."""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext


@dataclass(eq=False)
class Notification:
    """The latest message about an alert."""

    message: bytes
    is_current: Callable[[], bool]
    """Returns whether this node should still send it."""
    on_delivered: Callable[[], None] = lambda: None
    is_in_flight: bool = False


@dataclass(eq=False)
class AlertOutbox:
    """Repeats each notification until all destinations have accepted it, or it is outdated.

    A later message about the same alert replaces it, so that no retry arrives after a newer message.
    """

    context: NodeContext
    send: Callable[[str, bytes, Callable[[bool], None]], None]
    """Takes the URLs, a message, and a callback for whether all have it. It skips those that had it."""
    _pending: dict[str, Notification] = field(default_factory=dict)

    def add(self, name: str, notification: Notification) -> None:
        """Make the first attempt to deliver a notification about the alert `name`."""
        self._pending[name] = notification
        self._attempt(name, notification)

    def has(self, name: str, message: bytes) -> bool:
        """Return whether this very message is being delivered."""
        return name in self._pending and self._pending[name].message == message

    def retry(self) -> None:
        """Drop the outdated notifications, and try the others again."""
        for name, notification in list(self._pending.items()):
            if not notification.is_current():
                del self._pending[name]
            elif not notification.is_in_flight:
                self._attempt(name, notification)

    def _attempt(self, name: str, notification: Notification) -> None:
        def done(is_delivered: bool) -> None:
            notification.is_in_flight = False
            if is_delivered and self._pending.get(name) is notification:
                del self._pending[name]
                notification.on_delivered()

        notification.is_in_flight = True
        if addresses := self.context.settings.text("comity-alert-to"):
            self.send(addresses, notification.message, done)
        else:
            done(True)
