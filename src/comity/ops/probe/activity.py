"""Decides whether a cluster is idle, so that the probe can slow down."""

from collections.abc import Sequence

from comity.ops.node_status import NodeStatus

IDLE_AFTER_S = 9.0
"""How long the cluster must stay unchanged to count as idle. Two refreshes of the probe span this time."""


class ActivityMonitor:
    """Compares successive statuses of the members.

    The cluster is idle while all members are ready and connected, no client sends a command, and no node,
    leader or keyspace changes. Most violations need a fault or a change, so any doubt counts as activity.
    """

    def __init__(self) -> None:
        self.idle = False
        self._summaries: list[object] = []
        self._active_s = 0.0
        """The time of the latest activity."""

    def record_activity(self, now_s: float) -> None:
        """Record an event that the statuses may not show, such as a failed operation."""
        self.idle, self._active_s = False, now_s

    def observe(self, members: Sequence[NodeStatus], now_s: float) -> None:
        """Update `idle` from the current status of every member. `members` is empty if none responded."""
        previous, self._summaries = self._summaries, [_summary(member) for member in members]
        if not members or None in self._summaries or self._summaries != previous:
            self.record_activity(now_s)
        else:
            self.idle = now_s - self._active_s >= IDLE_AFTER_S


def _summary(member: NodeStatus) -> object:
    """Return the parts of a status that the probe's own operations do not change.

    Return None if the node is unhealthy.
    """
    status = member.status
    if status is None or not (status.ready and all(status.links.values())):
        return None
    leaders = {name: (group.leader, group.term) for name, group in member.keyspaces.items()}
    return member.node, status.incarnation, status.commands, status.known_catalogue.version, leaders
