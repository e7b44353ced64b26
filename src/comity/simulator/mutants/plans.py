"""Fault plans that expose mutants: environment settings combined with recurring faults.

This module has the shared plans. A plan for a single mutant is defined next to it.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from comity.replica import SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.settings import Fault, Settings

MS = 1_000_000
"""Nanoseconds per millisecond."""
MARGIN_MS = 300
"""Time at the start and at the end of a run in which no `FaultSeries` begins an episode."""

World = tuple[Settings, tuple[Fault, ...]]
"""The settings and the faults of one run."""
Plan = Callable[[SeededRng, int, int], World]
"""A function from (random generator, node count, duration in ms) to a run's settings and faults."""
Episode = Callable[[SeededRng, int, int], Iterable[Fault]]
"""A function from (random generator, node count, start time in ms) to a group of related faults."""


class FaultSeries(NamedTuple):
    """A recurring episode (group of related faults), with a random interval between its starts."""

    min_gap_ms: int
    max_gap_ms: int
    episode: Episode


def often(kinds: str, every_ms: int, *lasting_ms: int) -> FaultSeries:
    """Return a series of random faults of the space-separated `kinds`, on average `every_ms` apart.

    Each fault's duration is chosen from `lasting_ms`.
    """

    def episode(stream: SeededRng, nodes: int, at_ms: int) -> tuple[Fault, ...]:
        fault = random_fault(stream, stream.pick(kinds.split()), nodes, at_ms)
        return (msgspec.structs.replace(fault, duration_ms=stream.pick(lasting_ms)),)

    return FaultSeries(1, 2 * every_ms, episode)


def world(settings: Settings, *courses: FaultSeries) -> Plan:
    """Return a plan that runs all the given fault series concurrently under `settings`."""

    def planned(stream: SeededRng, nodes: int, duration_ms: int) -> World:
        faults: list[Fault] = []
        for course in courses:
            at_ms = MARGIN_MS
            while at_ms < duration_ms - MARGIN_MS:
                faults += course.episode(stream, nodes, at_ms)
                at_ms += stream.between(course.min_gap_ms, course.max_gap_ms)
        return settings, tuple(faults)

    return planned


def quick(**others: Any) -> Settings:
    """Return simulation settings with fast links and disks, plus the given other settings."""
    return Settings(latency_us=100, jitter_us=100, fsync_us=(150, 500), **others)


def bad_links(**others: Any) -> Settings:
    """Return settings with frequent frame loss, duplication and reordering."""
    return Settings(jitter_us=2000, loss=0.1, duplicate=0.1, reorder=0.15, **others)


storm = world(
    Settings(jitter_us=1500, loss=0.02, fsync_us=(2000, 40_000)),
    often(
        "crash-leader crash-leader crash crash-in-turn crash-all isolate slow-disk split", 150, 5, 20, 60, 300
    ),
)
"""A scenario with frequent crashes and fast restarts on slow disks, and some partitions."""

LEADERS_CUT_OFF = often("isolate-leader isolate-leader crash-leader transfer", 500, 700, 1200, 2000)
"""A fault series that repeatedly isolates, crashes or replaces the leader while its clients continue."""

mixed_faults = world(
    bad_links(), often("crash-leader crash isolate-leader flap transfer one-way pause", 250, 50, 300, 900)
)
"""A scenario with lossy links, crashes, partitions, pauses and leadership transfers."""

# -- protocols with views: the controller is made to consider live nodes dead (see `faults.injector`)

false_suspicions = world(
    Settings(jitter_us=800), often("suspect suspect banish depose unseat crash", 250, 20, 250, 700)
)
"""A scenario with rapid view changes from false suspicions, plus crashes and partitions."""

lossy_false_suspicions = world(
    bad_links(), often("suspect suspect banish depose crash slow-link", 250, 20, 250, 700)
)
"""A scenario with rapid view changes from false suspicions, over lossy links."""


def _bounce(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Crash a node briefly, and in most episodes make the controller consider all other nodes dead."""
    node = 1 + stream.below(nodes)
    yield Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=stream.pick((3, 20)))
    if stream.chance(0.6):
        others = tuple(other for other in range(1, nodes + 1) if other != node)
        yield Fault(at_ms=at_ms, kind="suspect", nodes=others, duration_ms=stream.pick((150, 400)))


bounces = world(Settings(jitter_us=500, fsync_us=(4_000, 40_000), loss=0.02), FaultSeries(30, 730, _bounce))
"""A scenario with quick crash-restarts on slow disks, after which the crashed node may be the only member
left.
"""

EXPULSIONS = often("banish banish depose", 900, 1200, 1800)
"""A fault series that partitions one node at a time and removes it from the view at once."""

LONG_LEASE_OPTIONS = {"reads": "lease", "lease_ns": 1800 * MS}
"""Protocol options for lease reads with a lease of 1.8 seconds."""

leases = world(quick(options=LONG_LEASE_OPTIONS), EXPULSIONS)
"""A scenario with long read leases, in which nodes are partitioned and removed from the view one at
a time.
"""

bad_clocks = world(
    quick(drift_ppm=150_000, options={**LONG_LEASE_OPTIONS, "clock_drift_ppm": 160_000}, listeners=False),
    EXPULSIONS,
)
"""A scenario with leases, and clock rates that differ widely but within the declared bound. It has no
subscribers, because pub/sub allows for far less drift; see `pubsub.leases.DRIFT_DIVISOR`.
"""

# -- leaderless protocols, which are stressed by contention, late messages and membership changes

BRIEF_PARTITIONS = often("isolate one-way freeze-links", 300, 50, 200)

lossy = world(bad_links(), BRIEF_PARTITIONS)
"""A scenario with lossy links and occasional short partitions."""


def _lose_unsynced_write(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Slow one node's disk and isolate a second node. Then isolate the third and crash the first."""
    slow, cut, behind = stream.shuffled([1, 2, 3])
    return (
        Fault(at_ms=at_ms, kind="slow-disk", nodes=(slow,), duration_ms=250, amount=300),
        Fault(at_ms=at_ms, kind="isolate", nodes=(behind,), duration_ms=182),
        Fault(at_ms=at_ms + 178, kind="isolate", nodes=(cut,), duration_ms=700),
        Fault(at_ms=at_ms + 180, kind="crash", nodes=(slow,), duration_ms=1),
    )


unsynced_write_loss = world(
    Settings(latency_us=100, fsync_us=(150, 1_000)), FaultSeries(1_000, 1_300, _lose_unsynced_write)
)
"""A three-node scenario that tests durability: one node misses writes, one loses its unsynced writes in a
crash, and the only node that has them is then partitioned.
"""

moves = world(Settings(jitter_us=1500, replicas=3), often("alter", 150, 0))
"""A scenario in which the keyspace repeatedly moves to other nodes, with no other faults."""
