"""A lease that bounds how long a node may use stale ACLs.

A user whose permissions are revoked may be connected to a partitioned node. So a node authorizes users only
for `LEASE_NS` from the start of its last successful linearizable read of the metadata group. A running node
that first learns of users also gets one lease from that moment. The reply to an ACL change waits until every
node has confirmed it or all older leases have expired (see `Controller`). While the catalogue has no users,
there is no lease.

Asking the leader for every command would cost more than the command, and checking during apply would require
replicas to agree on the user. Leader heartbeats cannot serve as the lease, because a deposed leader also
sends them. A lease in a cluster without users would needlessly stop reads in a minority, so the first change
of users waits for every node instead. Clock rates may differ by at most a sixth, and a process that was
paused for long rejects its first commands.

Without a lease, a node holds the messages of subscriptions and MONITOR, because closing their connections
would lose messages at each slow election. EXEC authorizes all commands of a transaction, so one that commits
also publishes its messages, even if the lease has ended meanwhile. Its other commands without keys still fail
if the node has learned of a revocation by then, because a late SUBSCRIBE or ACL SETUSER would outlast it.
"""

from collections import deque
from dataclasses import dataclass

from comity.keyspaces import spared
from comity.node.auth.acl import DEFAULT_USER_NAME, AccessControl
from comity.node.auth.user_changes import with_changed_users
from comity.node.control.metadata_group import MetadataGroup
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SteadyProgress
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Outcome, ReadAt
from comity.security.rule_formats import rule_needing_upgrade
from comity.security.users import DEFAULT_USER, format_user
from comity.units import MILLISECOND_NS

LEASE_NS = 2500 * MILLISECOND_NS
LEASE_EXPIRY_WAIT_NS = 3000 * MILLISECOND_NS
"""This long after an ACL change, every earlier lease has expired, even on unreachable nodes."""
RENEW_INTERVAL_NS = 800 * MILLISECOND_NS
REQUEST_TIMEOUT_NS = 1000 * MILLISECOND_NS
RETRY_NS = 100 * MILLISECOND_NS
MAX_UNAPPLIED_RENEWALS = 64


@dataclass(eq=False)
class AclLease:
    """Renews the ACL lease by reading from the metadata group, and passes its expiry to `AccessControl`."""

    context: NodeContext
    metadata: MetadataGroup
    access: AccessControl

    def __post_init__(self) -> None:
        self.deadline_ns = NEVER
        """The time of the next renewal attempt, or of the next proposal of the initial users."""
        self._has_reported_withheld_users = False
        self._progress = SteadyProgress(self.context, self.context.deadlines)
        self._request_id = 0
        self._requested_ns = 0
        """When the latest renewal was requested. Its lease counts from then."""
        self._unapplied: deque[tuple[int, int]] = deque(maxlen=MAX_UNAPPLIED_RENEWALS)
        """The read index and request time of each renewal that waits for this node to apply that far. Under
        load, that can take longer than the interval between renewals.
        """

    @property
    def awaits_apply(self) -> bool:
        """Whether a renewal waits for this node to apply the metadata log."""
        return bool(self._unapplied)

    def on_catalogue_changed(self) -> None:
        """Load the users of a new catalogue, and start or stop renewing the lease."""
        catalogue = self.metadata.catalogue
        self.access.set_revocations(catalogue.token_key, catalogue.revoked)
        self.access.set_users(catalogue.users, spared.reserved_in(catalogue))
        if not catalogue.users:
            self.deadline_ns = self.context.now_ns if self.metadata.initial_users else NEVER
            self._unapplied.clear()
            self.access.renew_lease(NEVER)
        elif self.deadline_ns == NEVER:
            # A node that has just started may have an old catalogue, so it gets no initial lease.
            self.deadline_ns = self.context.now_ns
            self.access.renew_lease(
                self.context.now_ns + LEASE_NS if self.metadata.ready else self.context.now_ns
            )

    def on_timer(self) -> None:
        """If due, start a lease renewal, replacing any that has timed out.

        While the catalogue has no users, the metadata leader proposes the configured initial users instead.
        """
        now, default = self.context.now_ns, self.metadata.router.default
        if now < self.deadline_ns:
            return
        if not self.metadata.catalogue.users:
            self._propose_initial_users()
            return
        default.core_callbacks.pop(self._request_id, None)
        self._request_id, self._requested_ns = self.context.next_request_id(), now
        self.deadline_ns = now + REQUEST_TIMEOUT_NS
        default.core_callbacks[self._request_id] = self._on_read_index
        default.core.read(now, self._request_id)
        self.context.wake(default.key)

    def _propose_initial_users(self) -> None:
        """Propose the configured users as the cluster's initial users, if this node is the metadata
        leader. Users that the previous release cannot parse wait until the upgrade is finalized.
        """
        self.deadline_ns = self.context.now_ns + REQUEST_TIMEOUT_NS
        if not (self.metadata.ready and self.metadata.is_leader):
            return
        initial_users = self.metadata.initial_users
        if not (rule := rule_needing_upgrade(initial_users.values(), self.context.format)):
            # Without users, anyone can issue tokens for the default user.
            before = (
                {DEFAULT_USER_NAME: format_user(DEFAULT_USER)} if DEFAULT_USER_NAME in initial_users else {}
            )
            changed = with_changed_users(self.metadata.catalogue, before, initial_users, self.context.wall_ms)
            self.metadata.propose(changed, lambda _: None)
        elif not self._has_reported_withheld_users:
            self._has_reported_withheld_users = True
            self.context.log_event("users file is not stored until the upgrade is finalized", reason=rule)

    def _on_read_index(self, outcome: Outcome) -> None:
        if isinstance(outcome, ReadAt):
            self._unapplied.append((outcome.index, self._requested_ns))
            self.access.expect_lease(self._requested_ns + LEASE_NS)
            self.deadline_ns = self._requested_ns + RENEW_INTERVAL_NS
            self.context.reconcile_due = True
            self.tick()
        else:
            self.deadline_ns = self.context.now_ns + RETRY_NS
        self.context.timers.invalidate(TimerId.CATALOGUE)

    def tick(self) -> None:
        """Extend the lease once this node has applied the metadata log up to the renewal's read index. Call
        after applying entries, while `awaits_apply` is true.
        """
        while self._unapplied and self.metadata.router.default.has_catalogue_of(self._unapplied[0][0]):
            _, requested_ns = self._unapplied.popleft()
            if self.context.now_ns < requested_ns + LEASE_NS:
                self.access.renew_lease(requested_ns + LEASE_NS)
            else:  # It came too late, but the commands that wait for a later one are getting closer.
                self._progress.on_progress(requested_ns)
