"""The network conditions and node faults under which failure detectors are measured."""

from bisect import bisect_right
from collections.abc import Callable, Sequence

import msgspec

from comity.detectors import (
    PLAIN_SWIM,
    Detector,
    HeartbeatDetector,
    PhiDetector,
    Swim,
)
from comity.replica import SeededRng
from comity.units import MILLISECOND_NS, SECOND_NS


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """Network conditions and node faults for one measurement."""

    name: str
    loss: float = 0.0
    """Probability that a message is lost."""
    delay_ns: tuple[int, int] = (200_000, 2 * MILLISECOND_NS)
    """Range of the uniformly distributed message delay."""
    crash_share: float = 0.0
    """Fraction of nodes that crash permanently at random times. If nonzero, at least one crashes and two
    survive.
    """
    pause_every_ns: int = 0
    pause_ns: tuple[int, int] = (1, 1)
    """Range of a pause's duration. Each node pauses (as by SIGSTOP) every `pause_every_ns` on average, then
    handles its queued messages before its timers.
    """
    slow: bool = False
    """Whether node 1 is slow: its timers run, but its messages are held for `block_ns` at a time, with
    `open_ns` in between (the experiment of Lifeguard, section V).
    """
    block_ns: tuple[int, int] = (8 * SECOND_NS, 16 * SECOND_NS)
    open_ns: tuple[int, int] = (1 * SECOND_NS, 4 * SECOND_NS)


CRASH = Scenario(name="crash", crash_share=0.05)
LOSS = Scenario(name="loss", loss=0.1, delay_ns=(200_000, 100 * MILLISECOND_NS))
PAUSES = Scenario(name="pauses", pause_every_ns=60 * SECOND_NS, pause_ns=(SECOND_NS, 6 * SECOND_NS))
SLOW = Scenario(name="slow", slow=True)
CRASH_FREE_SCENARIOS = (LOSS, PAUSES, SLOW)
"""The scenarios without crashes, in which every declared death is a false positive."""

Build = Callable[[int, Sequence[int], SeededRng], Detector]
"""A function that creates a detector from (node, members, random generator)."""


class Contender(msgspec.Struct, frozen=True):
    """A failure detector to measure."""

    name: str
    build: Build
    all_to_all: bool
    """Whether the detector sends the same heartbeats to all peers and does not gossip, so that links are
    independent.
    """


CONTENDERS = (
    Contender("heartbeat", HeartbeatDetector, True),
    Contender("phi", PhiDetector, True),
    Contender("SWIM", lambda node, members, stream: Swim(node, members, stream, PLAIN_SWIM), False),
    Contender("SWIM + Lifeguard", Swim, False),
)
"""The detectors with their default period of one second."""

Windows = tuple[list[int], list[int]]
"""The start times and end times of sorted, disjoint intervals."""


def skip_window(windows: Windows, time_ns: int) -> int:
    """Return `time_ns`, or the end of the interval in `windows` that contains it."""
    begins, ends = windows
    place = bisect_right(begins, time_ns) - 1
    return max(time_ns, ends[place]) if place >= 0 else time_ns


class NodeFaults:
    """When each node crashes, is paused, or has its messages held back in one run. Identical for all
    detectors.
    """

    def __init__(self, scenario: Scenario, nodes: int, duration_ns: int, seed: int) -> None:
        self.crashes: dict[int, int] = {}
        """The crash time of each node that crashes."""
        self._no_windows: Windows = ([], [])
        self._pauses: dict[int, Windows] = {}
        self._blocks: dict[int, Windows] = {}
        """The intervals in which each node's messages are held back."""
        stream = SeededRng(seed, f"{scenario.name} fates {nodes}")
        if scenario.crash_share:
            count = max(1, min(nodes - 2, int(nodes * scenario.crash_share)))
            for victim in stream.shuffled(list(range(1, nodes + 1)))[:count]:
                self.crashes[victim] = stream.between(duration_ns // 4, duration_ns // 2)
        for node in range(1, nodes + 1) if scenario.pause_every_ns else ():
            self._pauses[node] = _pauses(stream, duration_ns, scenario)
        if scenario.slow:
            self._blocks[1] = _blocks(stream, duration_ns, scenario)

    def survives(self, node: int) -> bool:
        """Return True if `node` never crashes."""
        return node not in self.crashes

    def pauses(self, node: int) -> Windows:
        """Return the intervals in which `node` is paused."""
        return self._pauses.get(node, self._no_windows)

    def message_holds(self, node: int) -> Windows:
        """Return the intervals in which the messages to and from `node` are held back."""
        return self._blocks.get(node, self._no_windows)


def _pauses(stream: SeededRng, duration_ns: int, scenario: Scenario) -> Windows:
    """Generate one node's pauses. Every 100 ms outside a pause, one starts with a fixed probability, so even
    a short run can have some.
    """
    begins: list[int] = []
    ends: list[int] = []
    step_ns = 100 * MILLISECOND_NS
    chances = max(1, scenario.pause_every_ns // step_ns)
    at_ns = stream.below(step_ns)
    while at_ns < duration_ns:
        if stream.below(chances) == 0:
            begins.append(at_ns)
            at_ns += stream.between(*scenario.pause_ns)
            ends.append(at_ns)
        at_ns += step_ns
    return begins, ends


def _blocks(stream: SeededRng, duration_ns: int, scenario: Scenario) -> Windows:
    """Generate the intervals in which the slow node's messages are held back."""
    begins: list[int] = []
    ends: list[int] = []
    at_ns = stream.between(*scenario.open_ns)
    while at_ns < duration_ns:
        begins.append(at_ns)
        at_ns += stream.between(*scenario.block_ns)
        ends.append(at_ns)
        at_ns += stream.between(*scenario.open_ns)
    return begins, ends


class RandomNetwork:
    """Random message delays and losses.

    With `by_link`, each link has its own generator, so it behaves the same whichever other links are
    simulated. Otherwise each sender has one, which is cheaper.
    """

    def __init__(self, scenario: Scenario, seed: int, *, by_link: bool) -> None:
        self._streams: dict[int, SeededRng] = {}
        self._seed = seed
        self._by_link = by_link
        self._loss = scenario.loss
        self._min_ns, max_ns = scenario.delay_ns
        self._delay_range_ns = max_ns - self._min_ns + 1

    def delay(self, source: int, target: int) -> int | None:
        """Return the delay of the next message on a link, or None if it is lost."""
        key = source << 32 | target if self._by_link else source
        stream = self._streams.get(key)
        if stream is None:
            stream = self._streams[key] = SeededRng(self._seed, f"luck {key}")
        if self._loss and stream.unit() < self._loss:
            return None
        return self._min_ns + stream.below(self._delay_range_ns)
