"""The causes of trouble in one run, each with its nodes and its time."""

import sys
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from enum import Flag, auto
from itertools import combinations

from comity.simulator.runtime.event_loop import EventLoop
from comity.units import MILLISECOND_NS

FOREVER_NS = sys.maxsize


class Cause(Flag):
    """A kind of cause."""

    NOTHING = 0
    FOUNDING = auto()
    """The nodes start for the first time."""
    DOWN = auto()
    """A node starts, stops or is not running."""
    SLOW = auto()
    """A node is paused, its disk is slow, or the controller takes it for dead."""
    FULL_DISK = auto()
    HUNG_DISK = auto()
    LOST_DATA = auto()
    """A node's data is damaged, gone or old."""
    LINK = auto()
    """The link between two nodes is cut, reset or slow."""
    LOSS = auto()
    """All links lose frames."""
    REORDERING = auto()
    """Frames overtake each other."""
    CLOCK = auto()
    MEMBERS = auto()
    HANDOVER = auto()
    """A leader hands over."""
    VIEW = auto()
    """A group gets a new view, whose members may have to wait until a lease of the old one ends."""
    MIGRATION = auto()
    """Keys move, or a keyspace is created, changed or dropped."""
    FLUSH = auto()
    """A database is flushed or swapped."""
    UPGRADE = auto()
    BACKEND = auto()
    """Calls to an external backend fail or are late."""
    CONTENTION = auto()
    """A script or a transaction runs for long, and others wait for its keys."""
    LOAD = auto()
    """The hardware has limits that the clients can exceed."""
    OTHER = auto()
    """An injected fault that `sources.FAULTS` does not describe."""
    SCRIPT = auto()
    """A script may be running, however briefly. `busy-reply-threshold` can be very short."""


OF_A_NODE = Cause.DOWN | Cause.SLOW | Cause.FULL_DISK | Cause.HUNG_DISK | Cause.LOST_DATA
AVOIDABLE = OF_A_NODE | Cause.LINK
"""The causes that do not disturb a majority which can do without their node or link."""

AFTERMATH_NS = 2_000 * MILLISECOND_NS
"""How long a cause outlasts its end: time to reconnect, to hold an election or two, and to catch up."""
SHORT_AFTERMATH_NS = 500 * MILLISECOND_NS
"""The same for the causes that break nothing."""
_BRIEF = Cause.FOUNDING | Cause.HANDOVER | Cause.CONTENTION | Cause.MIGRATION | Cause.FLUSH | Cause.SCRIPT


@dataclass(slots=True)
class Episode:
    """One occurrence of a cause."""

    cause: Cause
    nodes: tuple[int, ...]
    from_ns: int
    to_ns: int = FOREVER_NS


class Timeline:
    """The episodes of a run so far."""

    def __init__(self, world: EventLoop) -> None:
        self.episodes: list[Episode] = []
        self.aftermath_ns = AFTERMATH_NS
        self._world = world
        self._latest: dict[Hashable, Episode] = {}

    def add(self, cause: Cause, nodes: tuple[int, ...] = (), duration_ns: int = 0) -> None:
        """Record an episode that starts now."""
        now_ns = self._world.now_ns
        self.episodes.append(Episode(cause, nodes, now_ns, now_ns + duration_ns))

    def update(self, cause: Cause, nodes: tuple[int, ...], is_present: bool) -> None:
        """Start or end an episode of unknown length."""
        latest = self._latest.get((cause, nodes))
        if latest is not None and not is_present:
            self._latest.pop((cause, nodes)).to_ns = self._world.now_ns
        elif latest is None and is_present:
            latest = self._latest[cause, nodes] = Episode(cause, nodes, self._world.now_ns)
            self.episodes.append(latest)

    def during(self, from_ns: int, to_ns: int) -> list[Episode]:
        """Return the episodes that overlap that time, or whose aftermath does."""
        earliest_ns, recent_ns = from_ns - self.aftermath_ns, from_ns - SHORT_AFTERMATH_NS
        near = [each for each in self.episodes if each.from_ns <= to_ns and each.to_ns >= earliest_ns]
        return [each for each in near if each.to_ns >= recent_ns or each.cause not in _BRIEF]


def can_avoid(
    episodes: Collection[Episode], needed: frozenset[int], groups: Collection[frozenset[int]]
) -> bool:
    """Return whether the `needed` nodes and a majority of each group are healthy and linked."""
    troubled = {frozenset(each.nodes) for each in episodes if each.cause in AVOIDABLE}
    others = sorted(frozenset[int]().union(*groups) - needed)
    return any(
        all(2 * len(healthy & group) > len(group) for group in groups)
        and not any(nodes <= healthy for nodes in troubled)
        for count in range(len(others) + 1)
        for healthy in map(needed.union, combinations(others, count))
    )
