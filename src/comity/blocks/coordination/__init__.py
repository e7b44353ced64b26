"""Coordination between processes; see `comity manual library/coordination`."""

from comity.blocks.coordination.election import AsyncElection, Election, Leader
from comity.blocks.coordination.locks import AsyncLock, Lock
from comity.client.leases import NotHeldError

__all__ = ["AsyncElection", "AsyncLock", "Election", "Leader", "Lock", "NotHeldError"]
