"""What a node has heard about its own data directory, and so how far it takes part in the cluster.

See docs/decisions/055-old-copies.md. Nothing here is stored: each start begins as `Standing.ADMITTED`.
"""

from dataclasses import dataclass
from enum import Enum, auto


class Standing(Enum):
    """Only an admitted node serves clients. `control.acceptance.own_state` chooses among all but EMPTY."""

    ADMITTED = auto()
    """No member is known to object. The node replicates with all."""
    EMPTY = auto()
    """A member knows it with another directory, and it has applied nothing. Until it restarts, it ignores
    all peers, so that it cannot form a quorum with members that have no record of it.
    """
    REFUSED = auto()
    """A member refuses it as an old copy. It still exchanges notices, because it may yet be accepted."""
    AWAITING_LEADERS = auto()
    """It is an accepted copy that no member refuses, but its groups have yet to elect leaders."""
    CONTRADICTED = auto()
    """A leader contradicts entries that it has committed, so it is about to stop."""


@dataclass(frozen=True, slots=True)
class OwnState:
    """A node's standing, with its cause."""

    standing: Standing = Standing.ADMITTED
    rejected_by: int = 0
    """In EMPTY and REFUSED, a member that has rejected the node."""
    reason: str = ""
    """That member's reason, or in CONTRADICTED the contradiction."""
    newer_members: frozenset[int] = frozenset()
    """The peers that have just accepted the node as a copy. Unless it is admitted, it hears no others'
    replication messages.
    """

    @property
    def is_out_as_copy(self) -> bool:
        """Whether the node is out of service because of an old copy, and not of an empty directory."""
        return self.standing not in (Standing.ADMITTED, Standing.EMPTY)

    def describe(self) -> str:
        """Return why the node is out of service, or "" if it is admitted."""
        match self.standing:
            case Standing.ADMITTED:
                return ""
            case Standing.EMPTY | Standing.REFUSED:
                return f"node {self.rejected_by} rejected this node: {self.reason}"
            case Standing.AWAITING_LEADERS:
                return "it has been accepted, and waits for the election of leaders"
            case Standing.CONTRADICTED:
                return self.reason
