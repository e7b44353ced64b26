"""The view that a replica has adopted, and what it makes of the replica (Vertical Paxos 2009).

A replica adopts a view by writing it down; from then on it refuses everything of an older epoch, and says
nothing of the new one before it is durable.
"""

from __future__ import annotations

import enum

from comity.protocols.primary_backup.records import Durable, hard_state_record
from comity.protocols.primary_backup.terms import MAX_START, epoch_of, reign_of, start_of
from comity.replica import Member, Members, NodeId, View
from comity.replica.logged import DurabilityTracker


class Role(enum.IntEnum):
    """What a replica is in the view it adopted."""

    OUTSIDE = 0
    """Left out, or no view yet: it serves nothing."""
    JOINING = 1
    """Being brought up to date."""
    BACKUP = 2
    PRIMARY = 3


OUTSIDE = Role.OUTSIDE
JOINING = Role.JOINING
BACKUP = Role.BACKUP
PRIMARY = Role.PRIMARY


class ViewState:
    """View, reign and who counts: the hard state of a replica."""

    def __init__(
        self, node: NodeId, known: tuple[Member, ...], durable: Durable, disk: DurabilityTracker
    ) -> None:
        self.node = node
        self.known = known
        self.disk = disk
        self.reign = durable.reign
        """The latest reign heard of in the view; as primary, the own one."""
        self.counted = durable.counted
        """As primary: joining nodes that count for commitment until the epoch ends."""
        self.first_index = 0
        """As primary: the index of the entry that its reign began with."""
        self.stand(durable.view)
        self.written = (self.reign, self.view, self.counted)
        """What was written last."""

    def stand(self, view: View) -> None:
        """The view is in force here."""
        self.view, self.epoch = view, view.epoch
        self.primary: NodeId = view.nodes[0] if view.nodes else 0
        learners = tuple(sorted(set(view.joining) - set(view.nodes)))
        self.members = Members(voters=tuple(sorted(view.nodes)), learners=learners, known=self.known)

    def adopt(self, view: View) -> None:
        """From now on every older epoch is over."""
        self.stand(view)
        self.reign, self.counted = reign_of(view.epoch, 0), ()
        self.write()

    def write(self) -> None:
        """View and reign, durable before anything is said under them."""
        self.written = (self.reign, self.view, self.counted)
        self.disk.write_hard_state(hard_state_record(*self.written))

    def begin_reign(self, reign: int) -> None:
        """The primary has started (again)."""
        self.reign = reign
        self.write()

    def next_reign(self) -> int:
        """Each start of a primary within an epoch is another reign."""
        return self.reign + 1

    def count(self, node: NodeId) -> None:
        """A joining node counts from now on. A primary that forgot it would commit without it."""
        self.counted = (*self.counted, node)
        self.write()

    def fences(self, reign: int) -> bool:
        """Whether a message of that reign is of an epoch that is over for this replica."""
        return epoch_of(reign) < self.epoch

    def role(self) -> Role:
        """What the view makes of this replica."""
        if self.primary == self.node:
            return OUTSIDE if start_of(self.reign) == MAX_START else PRIMARY
        if self.node in self.view.nodes:
            return BACKUP
        return JOINING if self.node in self.view.joining and self.view.nodes else OUTSIDE

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if self.written != (self.reign, self.view, self.counted):
            return f"the view written is {self.written}, not {(self.reign, self.view, self.counted)}"
        return "" if epoch_of(self.reign) == self.epoch else f"reign {self.reign} is not of the view in force"
