"""The experiments on consensus, and their referee, who executes every witness and measures every delay."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from comity.learn.lab.adversary import Bivalent, look
from comity.learn.lab.cores import NODES, BenOr, ChandraToueg, Deterministic, FixedRaft, Raft, Rounds
from comity.learn.lab.pictures import BLUE, GREY, RED, Arrow, Mark, Panel
from comity.learn.lab.system import Event, Refuted, System
from comity.replica import SeededRng
from comity.replica.logged import MILLISECOND_NS

Adversary = Callable[[System], Event]

PATIENCE = 200
"""The referee delivers an event that has waited so many steps. `Bivalent` is fair without that."""
DRAWN = 6
"""A picture shows so many steps before the continuation."""
BOUND_NS = 50 * MILLISECOND_NS
"""Once delays are bounded, no event overtakes one that was due so much earlier."""


class Experiment(msgspec.Struct, frozen=True):
    """A protocol, and what it may count on."""

    summary: str
    core: type[Rounds | Raft]
    way_out: bool = False
    """Whether it is expected to decide."""
    secret_coins: bool = False
    calm: tuple[int, int] | None = None
    """From a step in this range on, the detector is right, or Raft's delays are bounded."""

    @property
    def provable(self) -> bool:
        """Whether the theorem applies: nothing is left to chance, and nothing is promised about time."""
        return not self.secret_coins and self.calm is None


EXPERIMENTS = {
    "deterministic": Experiment("Ben-Or's protocol with 0 in place of the coin", Deterministic),
    "coins": Experiment("Ben-Or's protocol", BenOr, way_out=True, secret_coins=True),
    "coins-foreseen": Experiment("Ben-Or's protocol; the adversary knows future coin tosses", BenOr),
    "detector": Experiment(
        "Chandra and Toueg's protocol with an eventually accurate failure detector",
        ChandraToueg,
        way_out=True,
        calm=(20, 100),
    ),
    "detector-wrong": Experiment("the failure detector never becomes accurate", ChandraToueg),
    "raft": Experiment("Raft with eventually bounded delays", Raft, way_out=True, calm=(20, 40)),
    "raft-unbounded": Experiment("Raft with unbounded delays", Raft),
    "raft-fixed": Experiment(
        "Raft with bounded delays and identical election timeouts", FixedRaft, calm=(0, 0)
    ),
}


def beginning(experiment: Experiment, seed: int) -> System:
    """Lemma 2: some inputs leave both values possible. The seed says in which order they are tried."""
    for inputs in SeededRng(seed, "inputs").shuffled(list(itertools.product((0, 1), repeat=len(NODES)))):
        system = System(experiment.core, inputs, seed, even=issubclass(experiment.core, Raft))
        if len(look(_shown(system, experiment, seed), {})) == 2:
            return system
    raise Refuted("no bivalent initial state was found")


def _shown(system: System, experiment: Experiment, seed: int) -> System:
    """What the adversary gets: all states and all messages, but no secret coin before it is tossed."""
    return system.with_coins(SeededRng(seed, "guess").word()) if experiment.secret_coins else system.fork()


class Run:
    """One experiment with one seed."""

    def __init__(self, experiment: Experiment, seed: int, adversary: Adversary) -> None:
        self.experiment, self.seed, self.adversary = experiment, seed, adversary
        self.system = beginning(experiment, seed)
        self.calm = SeededRng(seed, "calm").between(*experiment.calm) if experiment.calm else None
        self.schedule: list[Event] = []
        self.waiting = [(0, event) for event in self.system.pending]
        """The pending events, each with the step that caused it, the earliest first."""
        self.undecided = 0
        """Steps after which nobody had decided."""
        self.proved = 0 if experiment.provable and isinstance(adversary, Bivalent) else None
        """Steps after which both witnesses were executed; None where none are asked for."""
        self.overruled = 0
        self.longest_delay = 0
        """Of a message, in steps. Those that are still on their way count too."""

    @property
    def decided(self) -> bool:
        """Whether every node has."""
        return len(self.system.decisions) == len(NODES)

    def play(self, steps: int, stepped: Callable[[], None] = lambda: None) -> Run:
        """Go on until all have decided, or so many steps are taken. Raises `Refuted`."""
        system = self.system
        while len(self.schedule) < steps and not self.decided:
            event = self._choose()
            self.schedule.append(event)
            step = len(self.schedule)
            sent = next((sent for sent, each in self.waiting if each.message is not None), step)
            self.longest_delay = max(self.longest_delay, step - sent)
            self.waiting += [(step, each) for each in system.step(event)]
            if step == self.calm and self.experiment.core is ChandraToueg:
                system.end_timeouts()
            self.waiting = [each for each in self.waiting if each[1] in system.pending]
            self.undecided += system.decision is None
            if isinstance(self.adversary, Bivalent) and self.proved is not None:
                witnesses = self.adversary.witnesses
                self.proved += all(system.outcome(witnesses.get(bit, ())) == bit for bit in (0, 1))
            stepped()
        return self

    def _choose(self) -> Event:
        if not self.waiting:
            raise Refuted("no events are pending, but some nodes have not decided")
        step, oldest = len(self.schedule), min(self.system.pending)
        event = wanted = self.adversary(_shown(self.system, self.experiment, self.seed))
        bounded = self.calm is not None and step >= self.calm and issubclass(self.experiment.core, Raft)
        if step - self.waiting[0][0] >= PATIENCE and not isinstance(self.adversary, Bivalent):
            event = self.waiting[0][1]
        if bounded and event.due_ns > oldest.due_ns + BOUND_NS:
            event = oldest
        self.overruled += event != wanted
        return event


def tally(name: str, runs: Iterable[Run]) -> dict[str, Any]:
    """What the runs of one experiment came to. Steps and delays are the longest of any run."""
    rows = [(run.decided, run.undecided, run.proved, run.longest_delay, run.overruled) for run in runs]
    decided, undecided, proved, delays, overruled = zip(*rows, strict=True)
    return {
        "experiment": name,
        "seeds": len(rows),
        "decided": sum(decided),
        "steps_undecided": max(undecided),
        "proved_bivalent": None if None in proved else max(proved),
        "longest_delay": max(delays),
        "overruled": sum(overruled),
    }


def replay(run: Run, witness: list[Event]) -> tuple[dict[int, int], Panel]:
    """Execute a run and a continuation on new cores, without an adversary: the decisions, and a picture."""
    system, fork = beginning(run.experiment, run.seed), len(run.schedule)
    first = max(0, fork - DRAWN)
    sent: dict[tuple[int, int], int] = {}
    arrows, marks = [], []
    for step, event in enumerate(run.schedule + witness, 1):
        sent |= {(each.sender, each.number): step for each in system.step(event)}
        since = sent.pop((event.sender, event.number), 0)
        if step > first:
            colour = GREY if step <= fork else BLUE
            if event.message is not None:
                arrows.append(Arrow(max(0, since - first), event.sender, step - first, event.target, colour))
            marks.append(Mark(step - first, event.target, event.words, RED if system.decisions else colour))
    heading = ", ".join(f"Node {node} decides {value}" for node, value in system.decisions.items())
    return system.decisions, Panel(heading, arrows, marks)
