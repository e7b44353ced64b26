"""Mixtures of faults in which bugs can show: a world, and what goes wrong in it again and again.

Here are those that several mutants share; what one alone needs stands beside it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from comity.replica import SeededRng
from comity.simulator.faults.injector import fault_of
from comity.simulator.settings import Fault, Settings

MS = 1_000_000
QUIET_MS = 300
"""Before the first fault, and after the last one."""

World = tuple[Settings, tuple[Fault, ...]]
Plan = Callable[[SeededRng, int, int], World]
"""(stream, nodes, duration in ms) -> the world and its faults."""
Episode = Callable[[SeededRng, int, int], Iterable[Fault]]
"""(stream, nodes, when it begins in ms) -> the faults of one episode."""


class Course(NamedTuple):
    """Episodes of one kind, of which the next begins so much later."""

    least_ms: int
    most_ms: int
    episode: Episode


def often(kinds: str, every_ms: int, *lasting_ms: int) -> Course:
    """Faults of these kinds at any time, so far apart on average, each as long as one of these."""

    def episode(stream: SeededRng, nodes: int, at_ms: int) -> tuple[Fault, ...]:
        fault = fault_of(stream, stream.pick(kinds.split()), nodes, at_ms)
        return (msgspec.structs.replace(fault, duration_ms=stream.pick(lasting_ms)),)

    return Course(1, 2 * every_ms, episode)


def world(settings: Settings, *courses: Course) -> Plan:
    """A world in which all this goes on at the same time."""

    def planned(stream: SeededRng, nodes: int, duration_ms: int) -> World:
        faults: list[Fault] = []
        for course in courses:
            at_ms = QUIET_MS
            while at_ms < duration_ms - QUIET_MS:
                faults += course.episode(stream, nodes, at_ms)
                at_ms += stream.between(course.least_ms, course.most_ms)
        return settings, tuple(faults)

    return planned


def quick(**others: Any) -> Settings:
    """Fast links and disks."""
    return Settings(latency_us=100, jitter_us=100, fsync_us=(150, 500), **others)


def bad_links(**others: Any) -> Settings:
    """Frames are lost, repeated and late."""
    return Settings(jitter_us=2000, loss=0.1, duplicate=0.1, reorder=0.15, **others)


storm = world(
    Settings(jitter_us=1500, loss=0.02, fsync_us=(2000, 40_000)),
    often(
        "crash-leader crash-leader crash crash-in-turn crash-all isolate slow-disk split", 150, 5, 20, 60, 300
    ),
)
"""Crashes in quick succession, leaders above all, on slow disks, with fast restarts."""

LEADERS_CUT_OFF = often("isolate-leader isolate-leader crash-leader transfer", 500, 700, 1200, 2000)
"""Again and again, while their clients go on."""

confusion = world(
    bad_links(), often("crash-leader crash isolate-leader flap transfer one-way pause", 250, 50, 300, 900)
)
"""Bad links, and everything else."""

# -- protocols with views: the control group holds nodes dead that are not (see `simulator.faults`)

judgement = world(
    Settings(jitter_us=800), often("suspect suspect banish depose unseat crash", 250, 20, 250, 700)
)
"""Views in quick succession, of any nodes, while some crash or are cut off."""

misheard = world(bad_links(), often("suspect suspect banish depose crash slow-link", 250, 20, 250, 700))
"""The same over bad links."""


def _bounce(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    node = 1 + stream.below(nodes)
    yield Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=stream.pick((3, 20)))
    if stream.chance(0.6):
        others = tuple(other for other in range(1, nodes + 1) if other != node)
        yield Fault(at_ms=at_ms, kind="suspect", nodes=others, duration_ms=stream.pick((150, 400)))


bounces = world(Settings(jitter_us=500, fsync_us=(4_000, 40_000), loss=0.02), Course(30, 730, _bounce))
"""Crashes in quick succession on slow disks, back at once; whoever crashed may be all that is left."""

CUT_OUT = often("banish banish depose", 900, 1200, 1800)
"""One after the other is cut off and left out of the view; those who remain are quick to go on."""

LONG_LEASE = {"reads": "lease", "lease_ns": 1800 * MS}

leases = world(quick(options=LONG_LEASE), CUT_OUT)

bad_clocks = world(quick(drift_ppm=150_000, options={**LONG_LEASE, "clock_drift_ppm": 160_000}), CUT_OUT)
"""Leases, by clocks of very different rates, within the bound that is declared."""

# -- protocols of registers: nobody leads; what presses them is contention, what is late, and moves

STRAYING = often("isolate one-way freeze-links", 300, 50, 200)

lossy = world(bad_links(), STRAYING)
"""Bad links; now and then a node is cut off."""


def _relay(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    slow, cut, behind = stream.shuffled([1, 2, 3])
    return (
        Fault(at_ms=at_ms, kind="slow-disk", nodes=(slow,), duration_ms=250, amount=300),
        Fault(at_ms=at_ms, kind="isolate", nodes=(behind,), duration_ms=182),
        Fault(at_ms=at_ms + 178, kind="isolate", nodes=(cut,), duration_ms=700),
        Fault(at_ms=at_ms + 180, kind="crash", nodes=(slow,), duration_ms=1),
    )


relays = world(Settings(latency_us=100, fsync_us=(150, 1_000)), Course(1_000, 1_300, _relay))
"""Of three nodes one misses writes, one forgets what its slow disk had yet to keep, and the one that has them
is cut off: what the other two know together is what durability was for."""

moves = world(Settings(jitter_us=1500, replicas=3), often("alter", 150, 0))
"""The keyspace moves to other nodes again and again, with nothing else wrong."""
