"""Non-blocking two-phase commit across replicated groups."""

from comity.protocols.two_phase.core import CommitProtocol
from comity.protocols.two_phase.messages import Decided, Name, Request, Step

__all__ = ["CommitProtocol", "Decided", "Name", "Request", "Step"]
