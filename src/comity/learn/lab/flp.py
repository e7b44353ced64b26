"""Runs the FLP consensus experiments. A run measures message delays, and verifies the adversary's witnesses
(schedules that decide 0 and 1) by executing them.
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from comity.drawing.lanes import BLUE, GREY, RED
from comity.learn.lab.adversary import Bivalent, find_witnesses
from comity.learn.lab.cores import NODES, BenOr, ChandraToueg, Deterministic, FixedRaft, Raft, Rounds
from comity.learn.lab.pictures import Arrow, Mark, Panel
from comity.learn.lab.system import Event, Refuted, System
from comity.replica import SeededRng
from comity.replica.logged import MILLISECOND_NS

Adversary = Callable[[System], Event]

MAX_WAIT_STEPS = 200
"""A run forces the delivery of an event that has waited this many steps, except under the `Bivalent`
adversary, which is already fair.
"""
DIAGRAM_STEPS = 6
"""The number of a run's last steps that a diagram shows before the schedule that reaches a decision."""
DELAY_BOUND_NS = 50 * MILLISECOND_NS
"""Once delays are bounded, no event may overtake one that was due more than this much earlier."""


class Experiment(msgspec.Struct, frozen=True):
    """A consensus protocol and its assumptions about timing and randomness."""

    summary: str
    core: type[Rounds | Raft]
    """The class that implements one node of the protocol."""
    expects_decision: bool = False
    """Whether the protocol is expected to reach a decision."""
    secret_coins: bool = False
    """Whether the protocol's future coin tosses are hidden from the adversary."""
    stabilization_range: tuple[int, int] | None = None
    """The range from which a run draws its stabilization step. From that step on, the failure detector is
    accurate or Raft's delays are bounded. None if that never happens.
    """

    @property
    def flp_applies(self) -> bool:
        """Whether the FLP theorem applies: the protocol has no secret randomness and no timing assumption."""
        return not self.secret_coins and self.stabilization_range is None


EXPERIMENTS = {
    "deterministic": Experiment("Ben-Or's protocol with 0 in place of the coin", Deterministic),
    "coins": Experiment("Ben-Or's protocol", BenOr, expects_decision=True, secret_coins=True),
    "coins-foreseen": Experiment("Ben-Or's protocol; the adversary knows future coin tosses", BenOr),
    "detector": Experiment(
        "Chandra and Toueg's protocol with an eventually accurate failure detector",
        ChandraToueg,
        expects_decision=True,
        stabilization_range=(20, 100),
    ),
    "detector-wrong": Experiment("the failure detector never becomes accurate", ChandraToueg),
    "raft": Experiment(
        "Raft with eventually bounded delays", Raft, expects_decision=True, stabilization_range=(20, 40)
    ),
    "raft-unbounded": Experiment("Raft with unbounded delays", Raft),
    "raft-fixed": Experiment(
        "Raft with bounded delays and identical election timeouts", FixedRaft, stabilization_range=(0, 0)
    ),
}


def bivalent_initial_system(experiment: Experiment, seed: int) -> System:
    """Return a bivalent initial configuration (FLP's lemma 2). The seed determines the order of the
    search.
    """
    for inputs in SeededRng(seed, "inputs").shuffled(list(itertools.product((0, 1), repeat=len(NODES)))):
        system = System(experiment.core, inputs, seed, even=issubclass(experiment.core, Raft))
        if len(find_witnesses(_adversary_view(system, experiment, seed), {})) == 2:
            return system
    raise Refuted("no bivalent initial state was found")


def _adversary_view(system: System, experiment: Experiment, seed: int) -> System:
    """Return the adversary's copy of the system: all states and messages, but no future secret coin toss."""
    return system.with_coins(SeededRng(seed, "guess").word()) if experiment.secret_coins else system.fork()


class Run:
    """One run of a consensus experiment with one seed, in which an adversary chooses each next event."""

    def __init__(self, experiment: Experiment, seed: int, adversary: Adversary) -> None:
        self.experiment, self.seed, self.adversary = experiment, seed, adversary
        self.system = bivalent_initial_system(experiment, seed)
        self.stabilization_step = (
            SeededRng(seed, "calm").between(*experiment.stabilization_range)
            if experiment.stabilization_range
            else None
        )
        self.schedule: list[Event] = []
        self.pending_events = [(0, event) for event in self.system.pending]
        """The pending events, oldest first, each with the step that created it."""
        self.undecided_steps = 0
        """The number of steps so far at whose end no node had decided."""
        self.bivalent_steps = 0 if experiment.flp_applies and isinstance(adversary, Bivalent) else None
        """The number of steps so far at whose end both 0 and 1 were verified to be reachable; None unless the
        FLP theorem applies and the adversary is `Bivalent`.
        """
        self.overruled_choices = 0
        """The number of times that the run replaced the adversary's choice to enforce fairness or bounded
        delays.
        """
        self.longest_delay = 0
        """The longest message delay in steps, including messages still in flight."""

    @property
    def decided(self) -> bool:
        """Whether all nodes have decided."""
        return len(self.system.decisions) == len(NODES)

    def play(self, steps: int, stepped: Callable[[], None] = lambda: None) -> Run:
        """Run until all nodes have decided or the schedule has `steps` steps, calling `stepped` after each.
        Raises `Refuted`.
        """
        system = self.system
        while len(self.schedule) < steps and not self.decided:
            event = self._choose()
            self.schedule.append(event)
            step = len(self.schedule)
            sent = next((sent for sent, each in self.pending_events if each.message is not None), step)
            self.longest_delay = max(self.longest_delay, step - sent)
            self.pending_events += [(step, each) for each in system.step(event)]
            if step == self.stabilization_step and self.experiment.core is ChandraToueg:
                system.end_timeouts()
            self.pending_events = [each for each in self.pending_events if each[1] in system.pending]
            self.undecided_steps += system.decision is None
            if isinstance(self.adversary, Bivalent) and self.bivalent_steps is not None:
                witnesses = self.adversary.witnesses
                self.bivalent_steps += all(system.outcome(witnesses.get(bit, ())) == bit for bit in (0, 1))
            stepped()
        return self

    def _choose(self) -> Event:
        """Return the adversary's next event, or another one if fairness or bounded delays require that."""
        if not self.pending_events:
            raise Refuted("no events are pending, but some nodes have not decided")
        step, oldest = len(self.schedule), min(self.system.pending)
        event = wanted = self.adversary(_adversary_view(self.system, self.experiment, self.seed))
        bounded = (
            self.stabilization_step is not None
            and step >= self.stabilization_step
            and issubclass(self.experiment.core, Raft)
        )
        if step - self.pending_events[0][0] >= MAX_WAIT_STEPS and not isinstance(self.adversary, Bivalent):
            event = self.pending_events[0][1]
        if bounded and event.due_ns > oldest.due_ns + DELAY_BOUND_NS:
            event = oldest
        self.overruled_choices += event != wanted
        return event


def tally(name: str, runs: Iterable[Run]) -> dict[str, Any]:
    """Summarize the runs of one experiment. Steps and delays are the maximum over all runs."""
    rows = [
        (run.decided, run.undecided_steps, run.bivalent_steps, run.longest_delay, run.overruled_choices)
        for run in runs
    ]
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
    """Replay a run on new cores and continue it with the `witness` schedule. Return the decisions and a
    diagram panel.
    """
    system, fork = bivalent_initial_system(run.experiment, run.seed), len(run.schedule)
    first = max(0, fork - DIAGRAM_STEPS)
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
