"""The count of the replicas that have a connection's writes, for one replication group.

Each replica reports for itself, and a leader also for its followers. A report can be out of date by the time
that it arrives, so a replica counts only if the leader that it follows has the writes too. Otherwise that
leader is about to overwrite them.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from comity.node.clients.connection import NO_GROUP
from comity.node.runtime.messages.core import CopiesReport, Holding


@dataclass(eq=False)
class GroupCount:
    """The reports on a connection's writes to one group."""

    number: int
    positions: list[tuple[int, int]]
    """The (term, index) of the last write in each term. Empty if the group has no log."""
    token: bytes
    """The session token that covers the writes, if the group has no log."""
    is_asynchronous: bool
    """Whether a write is acknowledged before other replicas have it."""
    min_copies: int = 0
    """The number of replicas that are known to have the writes without any report."""
    can_report: bool = True
    """Whether the replicas can tell if they have the writes."""
    origins: set[int] = field(default_factory=set)
    """The group IDs under which the connection has recorded the writes, which may have migrated since."""
    may_be_lost: bool = False
    """Whether a write may have been lost before it could migrate to this group."""
    reports: dict[int, CopiesReport] = field(default_factory=dict)
    """The latest report of each replica."""

    @property
    def is_precaution(self) -> bool:
        """Whether the group counts only because it has taken keys that the connection may have written."""
        return self.origins == {NO_GROUP}

    def holders(self, replicas: Collection[int]) -> set[int]:
        """Return those of `replicas` that have all the writes on disk."""
        reports = {node: report for node, report in self.reports.items() if node in replicas}
        # Two logs that end in the same term are prefixes of one leader's log.
        terms = {report.last_term for report in reports.values() if report.holding is Holding.DURABLE}
        found = {
            node: report
            for node, report in reports.items()
            if report.holding is Holding.DURABLE
            or (report.holding is Holding.FORGOTTEN and report.last_term in terms)
        }
        holders: set[int] = set()
        for node, report in found.items():
            if not (self.is_asynchronous and self.positions) or report.leader in found:
                holders.update((node, *report.followers))
        return holders.intersection(replicas)

    def copies(self, replicas: Collection[int]) -> int:
        """Return the number of replicas that have all the writes on disk, including the first."""
        promised = [] if self.is_asynchronous else [report.min_copies for report in self.reports.values()]
        return max(self.min_copies, len(self.holders(replicas)), *promised)

    def is_lost(self, replicas: Sequence[int]) -> bool:
        """Return whether a failover has discarded a write, or none of `replicas` can rule that out."""
        if self.may_be_lost:
            return True
        holdings = [self.reports[node].holding for node in replicas if node in self.reports]
        return Holding.LOST in holdings or 0 < len(replicas) == holdings.count(Holding.FORGOTTEN)
