"""Keeps a replica whose disk may have been rolled back from leading until it has compared with its peers.

A view gives its members their roles without an election, on the premise that each holds every committed
entry. An old copy does not. It would reuse a (term, index) for other entries, or contradict committed ones.
So after a restart a replica first hears from all others in its view. If one of them proves it outdated, it
reports that, and the metadata group issues a view without it. It then joins again and catches up.

The metadata group removes a peer that is down. It keeps one that runs but cannot answer, as with a full disk,
if commits do not need that peer. So the wait for such a peer is limited.
"""

from collections.abc import Collection

from comity.replica.core import NEVER, CoreContext
from comity.replica.effects import NodeId
from comity.replica.views import View
from comity.units import SECOND_NS

UNCHECKED = "this replica has restarted, and has yet to compare its log with the others"
"""The reason given to clients until the check has passed."""
OPTIONAL_WAIT_NS = 2 * SECOND_NS
"""Longer than the metadata group takes to remove a peer that is down, yet short enough that a write
which another node has forwarded is resent before its deadline.
"""


class RollbackCheck:
    """One replica's comparison with its peers. Each view starts it again, until it has passed once."""

    def __init__(self, context: CoreContext) -> None:
        self._context = context
        self.is_pending = context.may_be_old_copy
        """Whether this replica must not yet rely on its log being complete."""
        self.is_outdated = False
        """Whether a peer in the current view has proved that this replica has lost something."""
        self.unheard: set[NodeId] = set()
        """The peers in the current view that have yet to report."""
        self._deadline_ns = NEVER

    def begin(self, view: View) -> None:
        """Start to wait for the other nodes of `view`. A replica that is alone in it passes at once."""
        node, self.is_outdated = self._context.node, False
        self._deadline_ns = NEVER
        self.unheard = set(view.everyone()) - {node} if self.is_pending else set()
        if node in view.nodes and not self.unheard:
            self.is_pending = False

    def on_report(self, peer: NodeId, is_ahead: bool) -> bool:
        """Count a peer's report. Return True if the check has passed with it."""
        if peer not in self.unheard:
            return False
        if is_ahead:
            self.is_outdated = True
            self.unheard.clear()
            self._context.note("replica outdated", peer=peer)
            return False
        self.unheard.remove(peer)
        self.is_pending = bool(self.unheard)
        return not self.is_pending

    def on_timer(self, now_ns: int, optional: Collection[NodeId]) -> bool:
        """Stop waiting if only `optional` peers are overdue. Return True if the check has passed with that.

        The time counts only once views can change, because the nodes of a cluster may start one by one.
        """
        if not (self.unheard and self._context.has_current_views()):
            return False
        self._deadline_ns = min(self._deadline_ns, now_ns + OPTIONAL_WAIT_NS)
        if now_ns >= self._deadline_ns and self.unheard.issubset(optional):
            self.skip()
        return not self.is_pending

    def skip(self) -> None:
        """Pass without further reports, as after catching up with a replica that has passed."""
        self.is_pending = False
        self.unheard.clear()
