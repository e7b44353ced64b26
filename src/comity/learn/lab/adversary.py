"""The proof of Fischer, Lynch and Paterson (1985) as a scheduler that works for any protocol.

A configuration is bivalent if it has two witnesses: a schedule that decides 0 and one that decides 1. For
fairness, each stage delivers the oldest pending event. The adversary places that event at a point where both
witnesses remain.
"""

from comity.learn.lab.cores import NODES
from comity.learn.lab.system import Event, System

Witnesses = dict[int, list[Event]]
"""Maps each decision value that is known to be reachable to a schedule that reaches it."""

MAX_SEARCH_STEPS = 500
"""The maximum number of steps in a search for a decision."""


def decision_without_node(system: System, silent: int) -> Witnesses:
    """Return {value: schedule} for a decision reached while node `silent` takes no step and its messages are
    withheld, or {} if none is reached within `MAX_SEARCH_STEPS` steps.

    A correct protocol must decide in that case, because the silent node might have crashed.
    """

    def rank(event: Event) -> tuple[bool, int, int]:
        """Order messages before timeouts, and break ties differently for each silent node."""
        return event.message is None, event.due_ns, (event.target - silent) % len(NODES)

    twin = system.fork()
    schedule: list[Event] = []
    while (value := twin.decision) is None:
        events = [each for each in twin.pending if silent not in (each.sender, each.target)]
        if not events or len(schedule) == MAX_SEARCH_STEPS:
            return {}
        schedule.append(min(events, key=rank))
        twin.step(schedule[-1])
    return {value: schedule}


def find_witnesses(system: System, known: Witnesses) -> Witnesses:
    """Return `known` extended with witnesses (schedules that reach a decision), found by silencing each node
    in turn. Stop early once both 0 and 1 have a witness.
    """
    for node in NODES:
        if len(known) < 2:
            known = decision_without_node(system, node) | known
    return known


def bivalent_schedule_to(system: System, event: Event, witnesses: Witnesses) -> tuple[list[Event], Witnesses]:
    """Apply FLP's lemma 3: return steps that end with `event` and keep the system bivalent, and the witness
    schedules from there. If there are no such steps, return only `event` and no witnesses.

    While the event's target takes no step, the other nodes decide some value, whether or not the event
    happens. The search follows the schedule that decides the opposite value, and stops at the last step after
    which the other nodes would still decide the first one.
    """
    twin = system.fork()
    for value, silent in decision_without_node(twin, event.target).items():
        other, kept = 1 - value, silent
        way = witnesses.get(other, [])
        for taken, step in enumerate(way):
            if step == event:
                return way[: taken + 1], {value: kept, other: way[taken + 1 :]}
            twin.step(step)
            if step.target == event.target:
                continue  # The other nodes cannot observe this step.
            found = decision_without_node(twin, event.target)
            if other in found:  # This step changes the decision, and commutes with the event.
                return [*way[:taken], event], {value: kept, other: [step, *found[other]]}
            if not found:
                break
            kept = found[value]
    return [event], {}


class Bivalent:
    """An adversary that schedules events so that both decisions stay reachable. When it cannot, it delivers
    the oldest event.
    """

    def __init__(self) -> None:
        self.stage: list[Event] = []
        """The remaining steps of the current stage, a sequence of steps that ends by delivering the oldest
        event.
        """
        self.witnesses_after_stage: Witnesses = {}
        """For each reachable decision, a schedule that reaches it from the end of the current stage."""
        self.expected_pending: list[Event] = []
        """The pending events that the last chosen step should leave. A difference forces a new plan."""

    @property
    def witnesses(self) -> Witnesses:
        """For each reachable decision, a schedule that reaches it after the most recently chosen step."""
        return {value: self.stage + schedule for value, schedule in self.witnesses_after_stage.items()}

    def __call__(self, system: System) -> Event:
        """Choose the next event. `system` is a private copy, which this call may modify."""
        if system.pending != self.expected_pending:  # A coin toss differed, or the run overruled the choice.
            valid = {value: way for value, way in self.witnesses.items() if system.outcome(way) == value}
            self.stage, self.witnesses_after_stage = [], find_witnesses(system, valid)
        if not self.stage:
            oldest, twin = min(system.pending), system.fork()
            twin.step(oldest)
            found = find_witnesses(twin, {})
            if len(found) == 2 or len(self.witnesses_after_stage) < 2:
                self.stage, self.witnesses_after_stage = [oldest], found
            else:
                self.stage, self.witnesses_after_stage = bivalent_schedule_to(
                    system, oldest, self.witnesses_after_stage
                )
        event = self.stage.pop(0)
        system.step(event)
        self.expected_pending = system.pending
        return event
