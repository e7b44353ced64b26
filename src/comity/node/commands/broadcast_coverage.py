"""Flushes the caches of BCAST clients for as long as changes to their keys may go unreported.

Nobody reports the changes in a leaderless keyspace. Those in an external backend are reported by the node
that makes them (`external.change_reports`), so every node that serves the group must be heard, without a gap.
One that is down, cut off or of an earlier release sends nothing, and may write all the same.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.formats.versions import WITH_RELAYED_EVENTS
from comity.node.dispatch.tracking import TrackingTable
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.event_messages import EntryEvents

MAX_SILENT_CHECKS = 2
"""A node answers the interest that follows each check. After this many without a message, it is not heard."""


@dataclass
class _Reporter:
    """Another node's reports on one group."""

    count: int
    silent_checks: int = 0


@dataclass(eq=False)
class BroadcastCoverage:
    """Passes on the other nodes' reports on external backends, and makes up for missing ones."""

    context: NodeContext
    router: KeyRouter
    tracking: TrackingTable
    _reporters: dict[tuple[int, int], _Reporter] = field(default_factory=dict)
    """The nodes that are heard, by group and node."""

    def on_report(self, peer: int, group: int, message: EntryEvents) -> None:
        """Invalidate the reported keys, or all of the group unless the report continues the last one."""
        last, self._reporters[group, peer] = self._reporters.get((group, peer)), _Reporter(message.index)
        if last is None or last.count != message.after:
            self.tracking.flush_groups({group})
        else:
            self.tracking.on_backend_change(group, message.keys)

    def check(self) -> None:
        """Flush the caches that may have missed a change. Call this every second."""
        missed = set()
        for (number, node), reporter in list(self._reporters.items()):
            reporter.silent_checks += 1
            if reporter.silent_checks > MAX_SILENT_CHECKS:
                del self._reporters[number, node]
                missed.add(number)
        missed.update(each.number for each in self.router.groups() if not self._is_covered(each))
        if missed:
            self.tracking.flush_groups(missed)

    def _is_covered(self, group: GroupHandle) -> bool:
        if group.is_external:
            others = [node for node in group.serving_nodes if node != self.context.node]
            return all((group.number, node) in self._reporters for node in others)
        return group.observes_changes or (group.has_log and self.context.format >= WITH_RELAYED_EVENTS)
