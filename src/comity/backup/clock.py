"""The time of a backup's recovery points, which is the cluster's.

The nodes check their clocks against each other, and nothing checks that of the backup's machine.
"""

from collections.abc import Callable, Collection
from statistics import median_low

TOLERANCE_MS = 1000
"""A clock is right if it is this close to the nodes', plus the uncertainty of their readings."""
DRIFT_MS = 250
"""This machine's clock has been set if it has moved further than this against the monotonic one."""


class ClusterClock:
    """A wall clock that steps only in `follow`. `host_ms` reads this machine's clock, which is used while the
    nodes agree with it or have never reported their time. `now_s` reads the monotonic clock.
    """

    def __init__(self, host_ms: Callable[[], int], now_s: Callable[[], float]) -> None:
        self._host_ms, self._now_s = host_ms, now_s
        self._base_ms: int | None = None
        """The wall time minus the monotonic time."""
        self._has_readings = False
        self.steps = 0
        """How often the time has jumped."""

    def _monotonic_ms(self) -> int:
        return round(1000 * self._now_s())

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""
        host_ms = self._host_ms()
        steady_ms = host_ms if self._base_ms is None else self._base_ms + self._monotonic_ms()
        return host_ms if abs(host_ms - steady_ms) <= DRIFT_MS else steady_ms

    def follow(self, readings_ms: Collection[int], asked_s: float) -> None:
        """Take the times that nodes have reported since the monotonic time `asked_s`."""
        now_ms, before_ms = self._monotonic_ms(), self._base_ms
        base_ms = self._host_ms() - now_ms
        if readings_ms:
            self._has_readings, reading_ms = True, median_low(readings_ms)
            low_ms, high_ms = reading_ms - now_ms, reading_ms - round(1000 * asked_s)
            plausible = range(low_ms - TOLERANCE_MS, high_ms + TOLERANCE_MS + 1)
            if base_ms not in plausible:
                base_ms = before_ms if before_ms is not None and before_ms in plausible else high_ms
        elif self._has_readings:
            return
        if before_ms is not None and abs(base_ms - before_ms) > TOLERANCE_MS:
            self.steps += 1
        self._base_ms = base_ms
