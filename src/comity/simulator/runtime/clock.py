"""The clocks of a simulated machine: a monotonic clock that drifts, and a wall clock that can also jump."""

from comity.system import elapsed

PPM_SCALE = 1_000_000
"""Drift is in parts per million."""
WALL_PPM_SCALE = PPM_SCALE * 1_000_000
"""Converts nanoseconds times a rate in parts per million to milliseconds."""


class NodeClock:
    """A machine's clocks, as piecewise linear functions of virtual time.

    The monotonic clock counts nanoseconds from an arbitrary origin, and the wall clock Unix milliseconds.
    Both start out drifting by `drift_ppm`.
    """

    __slots__ = ("_anchor_ns", "_monotonic_ns", "_rate", "_wall_anchor_ns", "_wall_ms", "_wall_rate")

    def __init__(self, now_ns: int, monotonic_ns: int, wall_ms: int, drift_ppm: int = 0) -> None:
        self._anchor_ns = now_ns
        """The virtual time at which the monotonic clock read `_monotonic_ns`."""
        self._monotonic_ns = monotonic_ns
        self._rate = PPM_SCALE + drift_ppm
        """The monotonic clock's speed; `PPM_SCALE` means no drift."""
        self._wall_anchor_ns = now_ns
        """The virtual time at which the wall clock read `_wall_ms`."""
        self._wall_ms = wall_ms
        self._wall_rate = PPM_SCALE + drift_ppm

    def read(self, now_ns: int) -> tuple[int, int]:
        """Return (monotonic nanoseconds, Unix milliseconds) at virtual time `now_ns`."""
        return (
            self._monotonic_ns + (now_ns - self._anchor_ns) * self._rate // PPM_SCALE,
            self._wall_ms + (now_ns - self._wall_anchor_ns) * self._wall_rate // WALL_PPM_SCALE,
        )

    def monotonic(self, now_ns: int) -> int:
        """Return the monotonic clock's reading at virtual time `now_ns`."""
        return self._monotonic_ns + (now_ns - self._anchor_ns) * self._rate // PPM_SCALE

    def wall(self, now_ns: int) -> int:
        """Return the wall clock's reading at virtual time `now_ns`."""
        return self._wall_ms + (now_ns - self._wall_anchor_ns) * self._wall_rate // WALL_PPM_SCALE

    def virtual_time_of(self, monotonic_ns: int) -> int:
        """Return the earliest virtual time at which the monotonic clock has reached `monotonic_ns`."""
        return self._anchor_ns + -((self._monotonic_ns - monotonic_ns) * PPM_SCALE // self._rate)

    def set_drift(self, now_ns: int, drift_ppm: int) -> None:
        """Change the drift rate of the monotonic clock from now on."""
        self._monotonic_ns = self.monotonic(now_ns)
        self._anchor_ns = now_ns
        self._rate = PPM_SCALE + drift_ppm

    def resume(self, suspended_ns: int) -> None:
        """Account for a machine suspend that lasted `suspended_ns`.

        If the server uses CLOCK_BOOTTIME on Linux, the monotonic clock counts that time. Otherwise it is set
        back by it.
        """
        if elapsed.clock_name("linux") != "CLOCK_BOOTTIME":
            self._monotonic_ns -= suspended_ns * self._rate // PPM_SCALE

    def skip(self, by_ns: int) -> None:
        """Move both clocks forward."""
        self._monotonic_ns += by_ns
        self._wall_ms += by_ns // 1_000_000

    def jump(self, now_ns: int, by_ms: int) -> None:
        """Move the wall clock, as an operator or a time daemon would."""
        self._wall_ms = self.wall(now_ns) + by_ms
        self._wall_anchor_ns = now_ns
