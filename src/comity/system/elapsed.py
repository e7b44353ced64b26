"""The clock that leases are measured with: monotonic, and it keeps counting while the machine is suspended.

On Linux, `time.monotonic` stops during suspend. A lease measured with it would still look valid after the
machine resumes, although the other nodes have seen it expire.
"""

import sys
import time
from collections.abc import Callable
from functools import partial

from comity.units import SECOND_NS

SUSPEND_THRESHOLD_NS = 100_000_000
"""`FallbackClock` assumes a suspend if the wall clock gains more than this on the monotonic clock."""


def clock_name(platform: str) -> str:
    """Return the name of the POSIX clock that keeps counting while the machine is suspended."""
    return "CLOCK_MONOTONIC" if platform == "darwin" else "CLOCK_BOOTTIME"


class FallbackClock:
    """Approximates a clock that keeps counting during suspend: the monotonic clock plus the wall clock's
    forward jumps.

    A wall clock that is set forward looks like a suspend, so it ends leases early.
    """

    def __init__(self) -> None:
        self._state = (time.time_ns() - time.monotonic_ns(), 0)
        """(wall minus monotonic time at the last reading, total time suspended).

        The two values are one tuple so that a thread replaces both atomically.
        """

    def __call__(self) -> int:
        """Return nanoseconds since an arbitrary point."""
        last_lead_ns, suspended_ns = self._state
        before_ns, wall_ns, now_ns = time.monotonic_ns(), time.time_ns(), time.monotonic_ns()
        if now_ns - before_ns > SUSPEND_THRESHOLD_NS // 2:
            return self()  # The thread was descheduled between the readings.
        lead_ns = wall_ns - now_ns
        if lead_ns - last_lead_ns > SUSPEND_THRESHOLD_NS:
            suspended_ns += lead_ns - last_lead_ns
        self._state = (lead_ns, suspended_ns)
        return now_ns + suspended_ns


def best_clock() -> Callable[[], int]:
    """Return the system's clock that keeps counting during suspend, or a `FallbackClock` if it has none."""
    try:
        clock = partial(time.clock_gettime_ns, getattr(time, clock_name(sys.platform)))
        clock()
    except AttributeError, OSError:
        return FallbackClock()
    return clock


elapsed_ns = best_clock()
"""Return nanoseconds since an arbitrary point, including time spent suspended."""


def elapsed_s() -> float:
    """Return `elapsed_ns` in seconds."""
    return elapsed_ns() / SECOND_NS
