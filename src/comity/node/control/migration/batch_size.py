"""Chooses how many keys a migration worker sends at once. Client requests queue behind each batch."""

from comity.units import MILLISECOND_NS

MIN_BATCH, MAX_BATCH = 16, 512
"""The limits of the number of keys per batch."""
TARGET_LATENCY_NS = 10 * MILLISECOND_NS
"""The time that a batch may take, unless even the smallest batch takes over half as long."""
BASE_SAMPLES = 9
"""The base latency is the median of this many batches of the minimum size."""
REMEASURE_EVERY = 500
"""The base latency is forgotten after this many batches, because it may have fallen."""


class BatchSize:
    """A number of keys that grows while batches are answered in time, and is halved when one is late.

    A slow disk or a distant replica delays every batch, however small. Shrinking then spares the clients
    nothing, and only makes the migration many times longer. A batch is therefore late only if it also takes
    twice the *base latency*, which is that of the smallest batch.
    """

    def __init__(
        self, minimum: int = MIN_BATCH, maximum: int = MAX_BATCH, target_ns: int = TARGET_LATENCY_NS
    ) -> None:
        self.keys = self._minimum = minimum
        self._maximum, self._target_ns = maximum, target_ns
        self._base_latency_ns = self._answered = 0
        self._samples_ns: list[int] = []
        self.distance_ns = 0
        """The part of the last base latency above the target. It is spent waiting, and burdens no client."""

    def on_answered(self, took_ns: int) -> None:
        """Adapt the size to the time that a batch took."""
        self._answered += 1
        if self._answered % REMEASURE_EVERY == 0:
            self._base_latency_ns, self._samples_ns = 0, []
        if self.keys == self._minimum:
            self._samples_ns.append(took_ns)
        if len(self._samples_ns) == BASE_SAMPLES:
            self._base_latency_ns, self._samples_ns = sorted(self._samples_ns)[BASE_SAMPLES // 2], []
            self.distance_ns = max(0, self._base_latency_ns - self._target_ns)
        if took_ns > max(self._target_ns, 2 * self._base_latency_ns):
            self.keys = max(self._minimum, self.keys // 2)
        else:
            self.keys = min(self._maximum, self.keys + MIN_BATCH)
