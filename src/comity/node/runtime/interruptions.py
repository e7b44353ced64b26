"""The signal that this node can no longer deliver every change of a group to the clients that wait for them.

A component with such clients is a `Listener`. Whoever knows that changes are lost calls `report`, and
`comity.node.status.delivery_watch` does so for a replica that has stayed cut off or behind.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Protocol

from comity.node.runtime.timers import TimerId, TimerQueue


class Interruption(Enum):
    """Why changes are not delivered."""

    SKIPPED = auto()
    """The group still serves commands here, but this node will never see some of its changes one by one."""
    SKIPPED_BEFORE_HANDOVER = auto()
    """Like `SKIPPED`, but the changes may be to keys that a migration has since taken from the group."""
    SKIPPED_GROUP = auto()
    """The group may have got keys of any database, and lost them, in catalogues that this node skipped."""
    UNAVAILABLE = auto()
    """This node's replica does not keep up with the group. It is reported again for as long as that lasts."""


class Listener(Protocol):
    """A component whose clients wait for the changes that local log replicas apply."""

    def awaited_groups(self) -> Iterable[int]:
        """Return the IDs of the groups whose changes clients are waiting for now."""

    def on_interruption(self, group: int, cause: Interruption) -> None:
        """Tell the clients that wait for a group's changes, if there are any."""


class Interruptions:
    """The listeners of one node. Without `enabled`, there never are any."""

    def __init__(self, timers: TimerQueue, enabled: bool) -> None:
        self.enabled = enabled
        self.listeners: dict[Listener, None] = {}
        self._timers = timers

    def listen(self, listener: Listener) -> None:
        """Call this whenever a client begins to wait. The listener is dropped once it awaits no group."""
        if self.enabled and listener not in self.listeners:
            self.listeners[listener] = None
            self._timers.invalidate(TimerId.DELIVERY_WATCH)

    def awaited_groups(self) -> set[int]:
        """Return the groups that any listener awaits, and drop the idle listeners."""
        awaited = {listener: set(listener.awaited_groups()) for listener in self.listeners}
        self.listeners = {listener: None for listener, groups in awaited.items() if groups}
        self._timers.invalidate(TimerId.DELIVERY_WATCH)
        return set().union(*awaited.values())

    def report(self, group: int, cause: Interruption) -> None:
        """Tell the clients that wait for a group's changes."""
        for listener in list(self.listeners):
            listener.on_interruption(group, cause)
