"""Two-phase commit (Gray 1978) of one transaction, which the first node coordinates."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Spec, Turn


class Party(NamedTuple):
    """The state of the coordinator or a participant. Only `stage` is durable."""

    stage: str
    """"working" or "prepared" on a participant, "collecting" on the coordinator, or the outcome."""
    prepared: frozenset[Node] = frozenset()
    """The participants whose prepared vote has reached the coordinator."""


class Commit(Model[Party]):
    """Two-phase commit: all nodes commit if all have prepared, and an unprepared node may abort."""

    bounds = Bounds(operations=0, crashes=1, timeouts=2)
    spec: Spec
    """Set on `MODEL` alone, so that a subclass is held only to the properties that it states."""

    def start(self, turn: Turn) -> Party:
        if turn.node != turn.nodes[0]:
            return Party("working")
        turn.broadcast("prepare")
        return Party("collecting")

    def crash(self, turn: Turn, state: Party) -> Party:
        return self.end(turn, state, "abort") if state.stage in ("working", "collecting") else state

    def timers(self, state: Party) -> list[str]:
        return ["no reply"] if state.stage in ("working", "collecting") else []

    def timeout(self, turn: Turn, state: Party, timer: str) -> Party:
        return self.end(turn, state, "abort")

    def receive(self, turn: Turn, state: Party, sender: Node, message: Any) -> Party:
        match state.stage, message:
            case "working", "prepare":
                turn.send(sender, "prepared")
                return Party("prepared")
            case "collecting", "prepared":
                state = state._replace(prepared=state.prepared | {sender})
                if len(state.prepared) == len(turn.nodes) - 1:
                    return self.end(turn, state, "commit")
            case "working" | "prepared", "commit" | "abort":
                return self.end(turn, state, message)
        return state

    def end(self, turn: Turn, state: Party, outcome: str) -> Party:
        """Decide `outcome` locally and, on the coordinator, broadcast it."""
        turn.decide("the outcome", outcome)
        if state.stage == "collecting":
            turn.broadcast(outcome)
        return Party(outcome)


class Impatient(Commit):
    """A mutant in which a prepared participant aborts on a timeout."""

    def timers(self, state: Party) -> list[str]:
        return ["no reply"] if state.stage == "prepared" else super().timers(state)


def _participants_commit(states: Mapping[Node, Party]) -> bool:
    return all(each.stage == "commit" for node, each in states.items() if node != min(states))


MODEL = Commit()
MODEL.spec = Spec(
    reachable={"every participant commits": _participants_commit},
    deadlock_free=True,
    proper_end=lambda states: all(each.stage in ("commit", "abort") for each in states.values()),
)
MUTANTS = {"aborts-when-prepared": Impatient()}
