"""The phi accrual failure detector (Hayashibara, Defago, Yared & Katayama 2004).

phi(t) = -log10 P_later(t), where P_later(t) is the probability that a heartbeat arrives more than t after the
previous one. It is estimated from a sliding window of inter-arrival times, assumed to be normal (section 4):

    P_later(t) = erfc((t - mean) / (std * sqrt 2)) / 2

Decisions use only integer arithmetic, so no rounding error accumulates and a machine's libm cannot change a
simulation trace. The window keeps a sum and a sum of squares, and each phi threshold is converted once to a
number of standard deviations, in millionths. `phi` itself is a float for reporting. erfc underflows at 37.5
deviations, so beyond 25*sqrt 2 its asymptotic series keeps phi finite and increasing.

Additions to the paper:

- The standard deviation has a minimum.
- The window starts with two synthetic samples, a quarter of the interval to either side of it.
- An interval during which the member was considered dead is not sampled.
- Other traffic (`on_contact`) ends a silence but is not sampled, because it is not periodic.
"""

import functools
import math
from collections import deque
from collections.abc import Callable, Iterable

from comity.detectors.beats import BeatDetector
from comity.detectors.detector import _no_log
from comity.detectors.options import PhiOptions
from comity.replica import NodeId, SeededRng

MILLIONTHS = 1_000_000
_ASYMPTOTIC_FROM = 25.0
"""The argument of erfc from which `phi_of` uses the asymptotic series."""


class Window:
    """A sliding window of one member's heartbeat inter-arrival times, in nanoseconds."""

    __slots__ = ("_samples", "_sum", "_sum_of_squares")

    def __init__(self, size: int, guess_ns: int) -> None:
        self._samples: deque[int] = deque(maxlen=size)
        self._sum = 0
        self._sum_of_squares = 0
        self.add(guess_ns - guess_ns // 4)
        self.add(guess_ns + guess_ns // 4)

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, interval_ns: int) -> None:
        """Add a sample, evicting the oldest if the window is full."""
        if len(self._samples) == self._samples.maxlen:
            oldest = self._samples[0]
            self._sum -= oldest
            self._sum_of_squares -= oldest * oldest
        self._samples.append(interval_ns)
        self._sum += interval_ns
        self._sum_of_squares += interval_ns * interval_ns

    @property
    def mean_ns(self) -> int:
        """The mean of the samples, rounded down."""
        return self._sum // len(self._samples)

    @property
    def std_ns(self) -> int:
        """The population standard deviation of the samples, rounded down."""
        count = len(self._samples)
        return math.isqrt((count * self._sum_of_squares - self._sum * self._sum) // (count * count))


def phi_of(deviations: float) -> float:
    """Return phi for a heartbeat that is this many standard deviations late. It is finite and not
    negative.
    """
    x = deviations / math.sqrt(2)
    if x < _ASYMPTOTIC_FROM:
        return max(0.0, -math.log10(math.erfc(x) / 2))
    square = x * x
    series = math.log1p(-1 / (2 * square) + 3 / (4 * square * square))
    return (square + math.log(x * math.sqrt(math.pi)) - series + math.log(2)) / math.log(10)


@functools.lru_cache(maxsize=64)
def deviations_of(phi: float) -> int:
    """Return the inverse of `phi_of`, in millionths of a standard deviation, rounded up."""
    low, high = -10 * MILLIONTHS, 1000 * MILLIONTHS
    while low < high:
        middle = (low + high) // 2
        if phi_of(middle / MILLIONTHS) >= phi:
            high = middle
        else:
            low = middle + 1
    return low


class PhiDetector(BeatDetector):
    """A detector that marks a member suspect or dead when its phi reaches the corresponding threshold."""

    def __init__(
        self,
        node: NodeId,
        members: Iterable[NodeId],
        stream: SeededRng,
        options: PhiOptions | None = None,
        *,
        incarnation: int = 0,
        note: Callable[..., None] = _no_log,
    ) -> None:
        self.options = options or PhiOptions()
        super().__init__(node, members, stream, self.options, incarnation, note)
        self._windows: dict[NodeId, Window] = {}
        self._suspect_deviations = deviations_of(self.options.suspect)
        self._dead_deviations = deviations_of(self.options.dead)
        self._cached_timeouts: dict[NodeId, tuple[int, int]] = {}

    def phi(self, now_ns: int, node: NodeId) -> float:
        """Return a member's phi, as the paper defines it. Raises `KeyError` for a non-member."""
        mean_ns, std_ns = self.estimate(node)
        return phi_of((now_ns - self._peers[node].last_contact_ns - mean_ns) / std_ns)

    def estimate(self, node: NodeId) -> tuple[int, int]:
        """Return the mean (plus `pause_ns`) and deviation (at least `min_std_ns`) of a member's heartbeat
        intervals.
        """
        window = self._windows[node]
        return window.mean_ns + self.options.pause_ns, max(window.std_ns, self.options.min_std_ns)

    def timeouts(self, node: NodeId) -> tuple[int, int]:
        limits = self._cached_timeouts.get(node)
        if limits is None:
            mean_ns, std_ns = self.estimate(node)
            limits = (
                max(1, mean_ns - -(std_ns * self._suspect_deviations) // MILLIONTHS),
                max(1, mean_ns - -(std_ns * self._dead_deviations) // MILLIONTHS),
            )
            self._cached_timeouts[node] = limits
        return limits

    def record_interval(self, node: NodeId, interval_ns: int) -> None:
        self._windows[node].add(interval_ns)
        self._cached_timeouts.pop(node, None)

    def reset_intervals(self, node: NodeId) -> None:
        self._windows[node] = Window(self.options.window, self.options.interval_ns)
        self._cached_timeouts.pop(node, None)

    def remove(self, now_ns: int, node: NodeId) -> None:
        super().remove(now_ns, node)
        self._windows.pop(node, None)
        self._cached_timeouts.pop(node, None)

    def level_after_silence(self, node: NodeId, silence_ns: int, suspect_ns: int, dead_ns: int) -> float:
        if silence_ns >= dead_ns:
            return 2.0
        mean_ns, std_ns = self.estimate(node)
        phi = phi_of((silence_ns - mean_ns) / std_ns)
        suspect, dead = self.options.suspect, self.options.dead
        if silence_ns < suspect_ns:
            return min(phi / suspect, math.nextafter(1, 0))
        return min(max(1.0, 1 + (phi - suspect) / (dead - suspect)), math.nextafter(2, 0))
