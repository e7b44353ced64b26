"""Decides how fast a migration worker sends: gently while the node has clients, or else at full speed."""

from collections.abc import Container

from comity.node.control.migration.batch_size import TARGET_LATENCY_NS, BatchSize
from comity.node.groups.idle_detector import IdleDetector
from comity.node.groups.router import KeyRouter
from comity.units import MILLISECOND_NS

IDLE_MAX_BATCH = 2048
IDLE_TARGET_LATENCY_NS = 100 * MILLISECOND_NS
"""The limits of a batch's size and latency on an idle node. The latency includes the wait for the batches
ahead of it. The first client to arrive may have to wait for those in flight.
"""
MAX_WINDOW_FACTOR = 4


class Pacing:
    """The speed of one migration worker. Each of the two speeds adapts a batch size of its own."""

    def __init__(self, router: KeyRouter, min_batch: int) -> None:
        self._context, self._replicas = router.default.context, router.replicas
        self._detector = IdleDetector(self._context, router.replicas)
        self._gentle_size = BatchSize(min_batch)
        self._full_size = BatchSize(min_batch, IDLE_MAX_BATCH, IDLE_TARGET_LATENCY_NS)
        self.at_full_speed = False
        """Whether to send large batches, without pauses."""
        self.awaits_flush = False
        """Whether the targets have enough keys for the next flush while one is still running. More would
        only pile up in memory.
        """
        self._shrunk_ns = 0
        """When the size for full speed was last reduced."""

    @property
    def batch_keys(self) -> int:
        """The number of keys in the next batch."""
        return (self._full_size if self.at_full_speed else self._gentle_size).keys

    @property
    def distance_ns(self) -> int:
        """See `BatchSize.distance_ns`."""
        return self._gentle_size.distance_ns or self._full_size.distance_ns

    @property
    def window_factor(self) -> int:
        """The factor by which the data in flight is raised for distant targets."""
        return min(1 + self.distance_ns // TARGET_LATENCY_NS, MAX_WINDOW_FACTOR)

    def on_answered(self, sent_ns: int, at_full_speed: bool) -> None:
        """Adapt the batch size of the speed at which an answered batch was sent."""
        now_ns, size = self._context.now_ns, self._full_size
        if not at_full_speed:
            self._gentle_size.on_answered(now_ns - sent_ns)
        elif sent_ns >= self._shrunk_ns:  # One hiccup delays all batches in flight, and counts only once.
            before = size.keys
            size.on_answered(now_ns - sent_ns)
            if size.keys < before:
                self._shrunk_ns = now_ns

    def update(self, targets: Container[int], is_outrun: bool = False, is_flushing: bool = False) -> None:
        """Choose the speed for the next batch. `targets` are the groups that no client uses yet. A copy that
        `is_outrun` by the writes would never finish gently.
        """
        self.at_full_speed = self._detector.poll_idle(targets) or is_outrun
        self.awaits_flush = is_flushing and not is_outrun and self._is_flush_behind(targets)

    def _is_flush_behind(self, targets: Container[int]) -> bool:
        unflushed = [group.machine.dirty_bytes() for each, group in self._replicas.items() if each in targets]
        return sum(unflushed) > self._context.bounds.flush_bytes
