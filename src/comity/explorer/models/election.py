"""Raft's election (Ongaro and Ousterhout 2014, 5.2): a term has at most one leader."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Spec, Turn


class Voter(NamedTuple):
    """The state of one node. Only `term` and `vote` are durable."""

    term: int = 0
    vote: Node | None = None
    supporters: frozenset[Node] = frozenset()
    """The nodes whose votes this node has received in `term`."""


class Election(Model[Voter]):
    """Raft leader election: on a timeout a node campaigns in a new term, and each node votes once
    per term.
    """

    bounds = Bounds(operations=0, crashes=1, timeouts=3)
    spec: Spec
    """Set on `MODEL` alone, so that a subclass is held only to the properties that it states."""

    def start(self, turn: Turn) -> Voter:
        return Voter()

    def crash(self, turn: Turn, state: Voter) -> Voter:
        return Voter(state.term, state.vote)

    def timers(self, state: Voter) -> list[str]:
        return ["election timer"]

    def timeout(self, turn: Turn, state: Voter, timer: str) -> Voter:
        turn.broadcast(("elect me", state.term + 1))
        return self.receive(turn, Voter(state.term + 1, turn.node), turn.node, ("vote", state.term + 1))

    def receive(self, turn: Turn, state: Voter, sender: Node, message: Any) -> Voter:
        match message:
            case "elect me", term if term > state.term or (term == state.term and not state.vote):
                turn.send(sender, ("vote", term))
                return Voter(term, sender)
            case "vote", state.term if state.vote == turn.node:
                state = state._replace(supporters=state.supporters | {sender})
                if len(state.supporters) == turn.majority:
                    turn.decide(f"the leader of term {state.term}", turn.node)
        return state


class ForgetsVote(Election):
    """A mutant that persists its term but not its vote."""

    def crash(self, turn: Turn, state: Voter) -> Voter:
        return Voter(state.term)


def _has_leader(states: Mapping[Node, Voter]) -> bool:
    return any(2 * len(each.supporters) > len(states) for each in states.values())


MODEL = Election()
MODEL.spec = Spec(reachable={"a node leads": _has_leader})
MUTANTS = {"forgets-vote": ForgetsVote()}
