"""What a copy of a replicated object reports about itself."""

from dataclasses import dataclass
from typing import Literal

CopyState = Literal["starting", "ready", "unavailable", "stopped"]


@dataclass(frozen=True)
class CopyStatus:
    """The result of `ReplicatedObject.status`."""

    state: CopyState
    """Calls wait while the copy is "starting" or "unavailable", and fail while it is "stopped"."""
    reason: str
    """Why it is unavailable or has stopped, or ""."""
    log_index: int
    """The last entry of the object's log that this copy has read."""
    staleness_s: float | None
    """The time since it last found that it had read the whole log, or None if it never has."""
