"""Lifeguard's local health multiplier (LHA-Probe), a node's estimate of its own slowness."""

from __future__ import annotations


class LocalHealth:
    """A score from 0 (healthy) to `max_score` that stretches this node's probe timeout and period.

    A slow node misses replies that were sent in time, and would otherwise suspect healthy members.
    """

    __slots__ = ("max_score", "score")

    def __init__(self, max_score: int) -> None:
        self.max_score = max_score
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The factor for timeouts; 1 when healthy."""
        return self.score + 1

    def improve(self) -> None:
        """Lower the score after a probe was acknowledged, directly or indirectly."""
        self.score = max(0, self.score - 1)

    def degrade(self) -> None:
        """Raise the score after a failed probe, a missed nack, or refuting a suspicion of this node."""
        self.score = min(self.max_score, self.score + 1)
