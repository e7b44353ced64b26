"""Read leases that backups grant to their primary (as in PacificA, Lin et al. 2008).

While a lease lasts, the grantor commits nothing in a view that excludes the holder.
"""

from collections.abc import Iterable

from comity.protocols.primary_backup.options import LEASE, PrimaryBackupOptions
from comity.replica import NodeId
from comity.replica.logged import LONG_AGO_NS

MAX_GRANTS = 64
"""The number of recorded leases at which the expired ones are discarded."""


class Leases:
    """The leases that this replica has granted. They bind it across view changes and restarts."""

    def __init__(self, options: PrimaryBackupOptions) -> None:
        self.lease_ns = options.lease_ns if options.reads == LEASE else 0
        self.expiry_ns_by_primary: dict[NodeId, int] = {}
        """The expiry time of the lease granted to each primary."""
        self.pre_restart_expiry_ns = LONG_AGO_NS
        """The time by which any lease granted before the last restart has expired."""

    def restart(self, now_ns: int) -> None:
        """Assume, after a restart, that a lease was granted just before it."""
        if self.lease_ns:
            self.pre_restart_expiry_ns = now_ns + self.lease_ns

    def grant(self, now_ns: int, primary: NodeId) -> None:
        """Record a lease for `primary`, whose heartbeat round is about to be acknowledged."""
        if self.lease_ns:
            if len(self.expiry_ns_by_primary) >= MAX_GRANTS:
                self.expiry_ns_by_primary = {
                    node: until for node, until in self.expiry_ns_by_primary.items() if until > now_ns
                }
            self.expiry_ns_by_primary[primary] = now_ns + self.lease_ns

    def latest_expiry_ns(self, members: Iterable[NodeId]) -> int:
        """Return the latest expiry of the leases granted to nodes outside `members`, or to any node before
        the last restart.

        A member's lease needs no wait: it must acknowledge each commit, and has given up its lease by then.
        """
        others = [until_ns for node, until_ns in self.expiry_ns_by_primary.items() if node not in members]
        return max([self.pre_restart_expiry_ns, *others])
