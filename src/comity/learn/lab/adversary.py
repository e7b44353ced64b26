"""The proof of Fischer, Lynch and Paterson (1985) as a program. It knows no protocol.

A configuration is bivalent when it has two witnesses: a schedule that decides 0, and one that decides 1.
In each stage the adversary takes the event that has been due for longest, which makes it fair, and lets it
happen at a moment that leaves two witnesses.
"""

from __future__ import annotations

from comity.learn.lab.cores import NODES
from comity.learn.lab.system import Event, System

Witnesses = dict[int, list[Event]]
"""A schedule for each value that is known to be possible."""

HORIZON = 500
"""After so many steps a continuation is given up."""


def without(system: System, silent: int) -> Witnesses:
    """What the others decide while one node takes no step. They must decide: it might have crashed."""

    def rank(event: Event) -> tuple[bool, int, int]:
        """Messages come before time-outs. Ties favour another node for each that is silent."""
        return event.message is None, event.due_ns, (event.target - silent) % len(NODES)

    twin = system.fork()
    schedule: list[Event] = []
    while (value := twin.decision) is None:
        events = [each for each in twin.pending if silent not in (each.sender, each.target)]
        if not events or len(schedule) == HORIZON:
            return {}
        schedule.append(min(events, key=rank))
        twin.step(schedule[-1])
    return {value: schedule}


def look(system: System, known: Witnesses) -> Witnesses:
    """Add what is decided without one node or another, until there are two witnesses."""
    for node in NODES:
        if len(known) < 2:
            known = without(system, node) | known
    return known


def detour(system: System, event: Event, witnesses: Witnesses) -> tuple[list[Event], Witnesses]:
    """Lemma 3: steps that end with the event and leave a bivalent system bivalent, and the new witnesses.

    Without the event's target the others decide some value, whether or not the event happens. Follow the
    witness of the other value, and stop at the last moment at which they still do.
    """
    twin = system.fork()
    for value, silent in without(twin, event.target).items():
        other, kept = 1 - value, silent
        way = witnesses.get(other, [])
        for taken, step in enumerate(way):
            if step == event:
                return way[: taken + 1], {value: kept, other: way[taken + 1 :]}
            twin.step(step)
            if step.target == event.target:
                continue  # The others cannot tell.
            found = without(twin, event.target)
            if other in found:  # This step tips it, and commutes with the event.
                return [*way[:taken], event], {value: kept, other: [step, *found[other]]}
            if not found:
                break
            kept = found[value]
    return [event], {}


class Bivalent:
    """Chooses each step so that both values stay possible; where it sees no way, the oldest event."""

    def __init__(self) -> None:
        self.stage: list[Event] = []
        """The steps that are left of this stage."""
        self.after: Witnesses = {}
        """The witnesses of the end of the stage."""
        self.expected: list[Event] = []

    @property
    def witnesses(self) -> Witnesses:
        """Those of the system after the step that was chosen last."""
        return {value: self.stage + schedule for value, schedule in self.after.items()}

    def __call__(self, system: System) -> Event:
        """The next step. The system is a fork, the adversary's own."""
        if system.pending != self.expected:  # A coin fell otherwise, or the referee stepped in.
            valid = {value: way for value, way in self.witnesses.items() if system.outcome(way) == value}
            self.stage, self.after = [], look(system, valid)
        if not self.stage:
            oldest, twin = min(system.pending), system.fork()
            twin.step(oldest)
            found = look(twin, {})
            if len(found) == 2 or len(self.after) < 2:
                self.stage, self.after = [oldest], found
            else:
                self.stage, self.after = detour(system, oldest, self.after)
        event = self.stage.pop(0)
        system.step(event)
        self.expected = system.pending
        return event
