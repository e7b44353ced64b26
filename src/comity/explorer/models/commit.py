"""Two-phase commit (Gray 1978) of one transaction, which the first node coordinates."""

from __future__ import annotations

from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Turn


class Party(NamedTuple):
    """`stage` is durable."""

    stage: str
    prepared: frozenset[Node] = frozenset()


class Commit(Model[Party]):
    """All commit if all have prepared. A node that has not prepared may abort."""

    bounds = Bounds(operations=0, crashes=1, timeouts=2)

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
        """Commit or abort; the coordinator tells the others."""
        turn.decide("the outcome", outcome)
        if state.stage == "collecting":
            turn.broadcast(outcome)
        return Party(outcome)


class Impatient(Commit):
    """A node that has prepared aborts when it hears nothing."""

    def timers(self, state: Party) -> list[str]:
        return ["no reply"] if state.stage == "prepared" else super().timers(state)


MODEL = Commit()
MUTANTS = {"aborts-when-prepared": Impatient()}
