"""Whether this node has heard of every change of users: it asks the control group again and again.

Whose rights are taken away may be connected to a node that is cut off from the others. So a node honours
users only for `LEASE_NS` after it has begun to ask what the control group has decided, and was answered; and
the answer to a change waits until every node goes by it, or such a time has passed (`governor`). All of that
only where there are users: without them everybody may do everything anyway.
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
"""So long after a change nobody goes by what was before, whoever was not heard of."""
EACH_NS = 800 * MILLISECOND_NS
PATIENCE_NS = 1000 * MILLISECOND_NS
AGAIN_NS = 100 * MILLISECOND_NS


@dataclass(eq=False)
class AclLease:
    """Asks, and tells `AccessControl`."""

    context: NodeContext
    control: ControlGroup
    access: AccessControl

    def __post_init__(self) -> None:
        self.due_ns = NEVER
        self._asked = 0
        self._began_ns = 0
        self._index = -1
        """Up to there the log has to be applied; -1 while there is no answer."""

    def adopted(self) -> None:
        """There is another catalogue."""
        catalogue = self.control.catalogue
        self.access.adopt(catalogue.users)
        if not catalogue.users:
            self.due_ns = self.context.now_ns if self.control.first_users else NEVER
            self.access.trust(NEVER)
        elif self.due_ns == NEVER:
            # Until the answer comes it may be long ago that this was decided.
            self.due_ns = self.context.now_ns
            self.access.trust(self.context.now_ns + LEASE_NS if self.control.ready else self.context.now_ns)

    def wake(self) -> None:
        """It is time to ask again, or the answer has not come."""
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
        """Have the cluster begin with the users that this node was given."""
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
        """Each turn: what was asked may be applied by now."""
        if 0 <= self._index <= self.control.directory.default.machine.applied:
            self._index = -1
            self.due_ns = self._began_ns + EACH_NS
            self.context.timers.invalidate(TimerId.CATALOGUE)
            self.access.trust(self._began_ns + LEASE_NS)
