"""Coordination between processes; see `comity manual library/coordination`."""

from comity.blocks.coordination.election import AsyncElection, Election, Leader
from comity.blocks.coordination.group import AsyncGroup, Group, GroupChange
from comity.blocks.coordination.locks import AsyncLock, Lock
from comity.client.leases import NotHeldError

__all__ = [
    "AsyncElection",
    "AsyncGroup",
    "AsyncLock",
    "Election",
    "Group",
    "GroupChange",
    "Leader",
    "Lock",
    "NotHeldError",
]
