"""A lease that bounds how long a node may use stale ACLs.

A user whose permissions are revoked may be connected to a partitioned node. So a node authorizes users only
for `LEASE_NS` from the start of its last successful linearizable read of the metadata group. The reply to an
ACL change waits until every node has confirmed it or all older leases have expired (see `Controller`).
Without users there is no lease, because every client has full access anyway.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.keyspaces.catalogue import with_users
from comity.node.auth.acl import AccessControl
from comity.node.control.metadata_group import ControlGroup
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Outcome, ReadAt

LEASE_NS = 2500 * MILLISECOND_NS
WAITED_OUT_NS = 3000 * MILLISECOND_NS
"""This long after an ACL change, every earlier lease has expired, even on unreachable nodes."""
EACH_NS = 800 * MILLISECOND_NS
PATIENCE_NS = 1000 * MILLISECOND_NS
AGAIN_NS = 100 * MILLISECOND_NS


@dataclass(eq=False)
class AclLease:
    """Renews the ACL lease by reading from the metadata group, and passes its expiry to `AccessControl`."""

    context: NodeContext
    control: ControlGroup
    access: AccessControl

    def __post_init__(self) -> None:
        self.due_ns = NEVER
        self._asked = 0
        self._began_ns = 0
        self._index = -1
        """The log index that must be applied before the lease is renewed; -1 while there is no read
        result.
        """

    def adopted(self) -> None:
        """Load the users of a new catalogue, and start or stop renewing the lease."""
        catalogue = self.control.catalogue
        self.access.adopt(catalogue.users)
        if not catalogue.users:
            self.due_ns = self.context.now_ns if self.control.first_users else NEVER
            self.access.trust(NEVER)
        elif self.due_ns == NEVER:
            # A node that has just started may have an old catalogue, so it gets no initial lease.
            self.due_ns = self.context.now_ns
            self.access.trust(self.context.now_ns + LEASE_NS if self.control.ready else self.context.now_ns)

    def wake(self) -> None:
        """Start a lease renewal, replacing any that has timed out. Without users, propose the
        initial ones.
        """
        now, default = self.context.now_ns, self.control.directory.default
        if now < self.due_ns:
            return
        if not self.control.catalogue.users:
            self._propose()
            return
        default.core_callbacks.pop(self._asked, None)
        self._asked, self._began_ns, self._index = self.context.request(), now, -1
        self.due_ns = now + PATIENCE_NS
        default.core_callbacks[self._asked] = self._answered
        default.core.read(now, self._asked)
        self.context.stirred[default.key] = None

    def _propose(self) -> None:
        """Propose the users from this node's configuration as the cluster's initial users."""
        self.due_ns = self.context.now_ns + PATIENCE_NS
        if self.control.ready and self.control.leads:
            self.control.put(with_users(self.control.catalogue, self.control.first_users), lambda _: None)

    def _answered(self, outcome: Outcome) -> None:
        if isinstance(outcome, ReadAt):
            self._index = outcome.index
            self.consider()
        else:
            self.due_ns = self.context.now_ns + AGAIN_NS
            self.context.timers.invalidate(TimerId.CATALOGUE)

    def consider(self) -> None:
        """Extend the lease once the read index of the renewal has been applied. Call once per turn."""
        if 0 <= self._index <= self.control.directory.default.machine.applied:
            self._index = -1
            self.due_ns = self._began_ns + EACH_NS
            self.context.timers.invalidate(TimerId.CATALOGUE)
            self.access.trust(self._began_ns + LEASE_NS)
