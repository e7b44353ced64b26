"""Two-phase commit over groups that are replicated themselves: nobody's crash blocks it."""

from comity.protocols.two_phase.core import CommitProtocol
from comity.protocols.two_phase.messages import Decided, Name, Request, Step

__all__ = ["CommitProtocol", "Decided", "Name", "Request", "Step"]
