"""A primary-backup replica's adopted view and its role in that view (Vertical Paxos, 2009).

After adopting a view, a replica rejects all older epochs, and sends nothing until the view is durable.
"""

import enum

from comity.protocols.primary_backup.records import DurableState, hard_state_record
from comity.protocols.primary_backup.terms import MAX_START_COUNT, epoch_of, make_term, start_count_of
from comity.replica import Member, Members, NodeId, View
from comity.replica.logged import DurabilityTracker


class Role(enum.IntEnum):
    """A replica's role in its adopted view."""

    OUTSIDE = 0
    """Not in the view, without a view, or named primary but unable to take up that role yet."""
    JOINING = 1
    """Catching up, and not yet a member."""
    BACKUP = 2
    PRIMARY = 3


OUTSIDE = Role.OUTSIDE
JOINING = Role.JOINING
BACKUP = Role.BACKUP
PRIMARY = Role.PRIMARY


class ViewState:
    """A primary-backup replica's durable view and term, and the joining nodes that are required for
    commits.
    """

    def __init__(
        self, node: NodeId, known: tuple[Member, ...], durable: DurableState, disk: DurabilityTracker
    ) -> None:
        self.node = node
        self.known_members = known
        self.disk = disk
        self.role = OUTSIDE
        """The role that this replica has taken up."""
        self.term = durable.reign
        """The primary's latest known term in this view."""
        self.required_joiners = durable.counted
        """Primary only: the joining nodes that are required for commits until the epoch ends."""
        self.first_index = 0
        """Primary only: the index of the no-op that began this term."""
        self.set_view(durable.view)
        self.written_hard_state = (self.term, self.view, self.required_joiners)
        """The hard state last written to the WAL. Equals the current state between calls."""

    def set_view(self, view: View) -> None:
        """Set the current view in memory, and derive the primary and membership from it."""
        self.view, self.epoch = view, view.epoch
        self.primary: NodeId = view.nodes[0] if view.nodes else 0
        learners = tuple(sorted(set(view.joining) - set(view.nodes)))
        self.members = Members(voters=tuple(sorted(view.nodes)), learners=learners, known=self.known_members)

    def adopt(self, view: View) -> None:
        """Adopt and persist a newer view, which fences all older epochs."""
        self.set_view(view)
        self.term, self.required_joiners = make_term(view.epoch, 0), ()
        self.write_hard_state()

    def write_hard_state(self) -> None:
        """Write the hard state to the WAL. Messages wait until it is durable."""
        self.written_hard_state = (self.term, self.view, self.required_joiners)
        self.disk.write_hard_state(hard_state_record(*self.written_hard_state))

    def begin_term(self, term: int) -> None:
        """Adopt and persist a new term of the primary."""
        self.term = term
        self.write_hard_state()

    def next_term(self) -> int:
        """Return the term for the primary's next start in this epoch."""
        return self.term + 1

    def require_for_commits(self, node: NodeId) -> None:
        """Durably require a joining node for commits, so that a restarted primary still waits for it."""
        self.required_joiners = (*self.required_joiners, node)
        self.write_hard_state()

    def is_from_older_epoch(self, term: int) -> bool:
        """Return True if the term belongs to an epoch older than the current view's."""
        return epoch_of(term) < self.epoch

    def assigned_role(self) -> Role:
        """Return the role that the view assigns to this replica."""
        if self.primary == self.node:
            # A primary that has used up its start counts must wait for a new epoch.
            return OUTSIDE if start_count_of(self.term) == MAX_START_COUNT else PRIMARY
        if self.node in self.view.nodes:
            return BACKUP
        return JOINING if self.node in self.view.joining and self.view.nodes else OUTSIDE

    def find_violation(self) -> str:
        """Describe a violated invariant of the hard state, or return ""."""
        if self.written_hard_state != (self.term, self.view, self.required_joiners):
            return (
                f"the stored view is {self.written_hard_state}, not "
                f"{(self.term, self.view, self.required_joiners)}"
            )
        return "" if epoch_of(self.term) == self.epoch else f"term {self.term} is from another epoch"
