"""What an operator asks of a running follower, and what the follower tells about itself."""

import threading
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Stage = Literal["waiting", "draining", "finishing"]
"""From "draining" on, the source may be blocked. From "finishing" on, a request cannot be withdrawn."""


class Status(NamedTuple):
    """The progress of a follower."""

    phase: Literal["loading", "copying", "following"]
    """It loads the source, then copies all keys, as it does again after a flush, and then follows changes."""
    loaded_bytes: int
    copied_keys: int
    """The keys that the present or latest copying phase has written or found equal."""
    changes: int
    """The changed keys that were sent."""
    lag_s: float | None
    """The destination has every write that is older than this. None until the first copy is complete."""
    rejected: int
    final_scan_s: float
    problem: str

    def describe(self) -> str:
        """Return one line for a person."""
        if self.phase == "loading":
            parts = [f"loading the source: {self.loaded_bytes / 1e6:,.1f} MB"]
        elif self.phase == "copying":
            parts = [f"copying: {self.copied_keys:,} keys"]
        else:
            parts = [f"following: {self.changes:,} changes sent"]
        parts += [f"lag {self.lag_s:,.1f} s"] if self.lag_s is not None else []
        parts += [f"{self.rejected:,} rejected"] if self.rejected else []
        parts += [f"a final scan takes about {self.final_scan_s:,.1f} s"] if self.final_scan_s else []
        return ", ".join(parts) + (f"; {self.problem}" if self.problem else "")


@dataclass
class Ending:
    """A request to finish: a cutover, or a promotion. The loop and the control socket's thread share it."""

    is_promotion: bool = False
    are_writers_stopped: bool = False
    max_lag_s: float | None = None
    is_forced: bool = False
    """Whether the request goes ahead although something is known not to arrive."""
    stage: Stage = "waiting"
    error: str = ""
    """Why the request failed. The follower then keeps running."""
    is_blocked: bool = False
    is_refused: bool = False
    """Whether the source did not let its writes be blocked."""
    is_withdrawn: bool = False
    has_retried: bool = False
    """Whether the rejected keys were sent once more for this request."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def blocks_writes(self) -> bool:
        """Whether the request fails unless the source's writes are blocked."""
        return not (self.is_promotion or self.are_writers_stopped)

    def enter(self, stage: Stage) -> bool:
        """Advance to a stage, unless the request was withdrawn. Return whether it did."""
        with self._lock:
            if not self.is_withdrawn:
                self.stage = stage
            return not self.is_withdrawn

    def withdraw(self) -> bool:
        """Withdraw the request, unless it is too late. Return whether it did. `stage` is final afterwards."""
        with self._lock:
            self.is_withdrawn = self.stage != "finishing"
            return self.is_withdrawn


class Finished(NamedTuple):
    """How a follower ended."""

    pause_s: float
    """The time from the start of the block, or of the drain, until the destination was ready."""
    as_of_ms: int
    """The destination has every write that was acknowledged before this Unix time."""
