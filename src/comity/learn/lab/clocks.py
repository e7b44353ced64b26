"""Compares wall, Lamport and vector clocks with the true happened-before relation (Lamport 1978)."""

from itertools import combinations
from typing import NamedTuple

from comity.clocks import LamportTime, VectorClock
from comity.learn.lab.cores import NODES
from comity.learn.lab.pictures import Arrow, Mark, Panel
from comity.replica import SeededRng

SKEW = {1: 0, 2: 6, 3: -6}
"""The offset of each node's wall clock. One event happens per unit of time."""


class TimestampedEvent(NamedTuple):
    """An event with its timestamp from each kind of clock."""

    node: int
    wall: int
    lamport: LamportTime
    vector: VectorClock
    past: frozenset[int] = frozenset()
    """The indexes of this event and of its causal predecessors, computed without any clock."""
    sent: int | None = None
    """For a receive event, the index of the matching send event."""


def generate_events(seed: int, length: int) -> list[TimestampedEvent]:
    """Generate `length` random send and receive events."""
    stream = SeededRng(seed, "talk")
    last = {node: TimestampedEvent(node, 0, LamportTime(0, node), VectorClock()) for node in NODES}
    mail: dict[int, list[int]] = {node: [] for node in NODES}
    events: list[TimestampedEvent] = []
    for now in range(length):
        node = stream.pick(NODES)
        own = last[node]
        if mail[node] and stream.chance(0.7):
            sent = mail[node].pop(0)
            cause = events[sent]
            stamps = own.lamport.receive(cause.lamport), own.vector.receive(node, cause.vector)
            last[node] = TimestampedEvent(
                node, now + SKEW[node], *stamps, own.past | cause.past | {now}, sent
            )
        else:
            mail[stream.pick([other for other in NODES if other != node])].append(now)
            stamps = own.lamport.tick(), own.vector.tick(node)
            last[node] = TimestampedEvent(node, now + SKEW[node], *stamps, own.past | {now})
        events.append(last[node])
    return events


def count_ordering_errors(events: list[TimestampedEvent], clock: str) -> dict[str, int | str]:
    """Count the causal event pairs whose cause `clock` (wall, lamport or vector) does not order first, and
    the concurrent pairs that it orders anyway.
    """
    causal, concurrent = [], []
    for a, b in combinations(events, 2):
        first, second = getattr(a, clock), getattr(b, clock)
        if a.past < b.past:
            causal.append(not first < second)
        else:
            concurrent.append(first < second or second < first)
    return {
        "clock": clock,
        "causal_pairs": len(causal),
        "cause_not_first": sum(causal),
        "concurrent_pairs": len(concurrent),
        "ordered_anyway": sum(concurrent),
    }


def panel(events: list[TimestampedEvent]) -> Panel:
    """Return a diagram panel that labels each event with its logical timestamps."""
    shown = Panel("Each event shows its Lamport timestamp and its vector clock", [], [])
    for now, each in enumerate(events):
        vector = " ".join(str(each.vector.count(node)) for node in NODES)
        shown.marks.append(Mark(now, each.node, f"{each.lamport.counter} [{vector}]"))
        if each.sent is not None:
            shown.arrows.append(Arrow(each.sent, events[each.sent].node, now, each.node))
    return shown
