"""Single-decree Paxos (Lamport 1998). An operation proposes its number, which is its ballot too."""

from __future__ import annotations

from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Operation, Turn


class Vote(NamedTuple):
    """Ballot 0 stands for none."""

    ballot: int = 0
    value: int = 0


class Priest(NamedTuple):
    """`promised` and `vote` are durable. The rest is of the ballot it leads, until it hears of a higher."""

    promised: int = 0
    vote: Vote = Vote()
    awaited: str = ""
    heard: frozenset[Node] = frozenset()
    best: Vote = Vote()


class Synod(Model[Priest]):
    """Have a majority promise, then have a majority accept the latest value that any of them has accepted."""

    bounds = Bounds(operations=3, clients=3, crashes=1)
    requests = ("proposal",)

    def start(self, turn: Turn) -> Priest:
        return Priest()

    def crash(self, turn: Turn, state: Priest) -> Priest:
        return Priest(state.promised, state.vote)

    def request(self, turn: Turn, state: Priest, operation: Operation) -> Priest:
        turn.broadcast(("prepare", operation.number))
        return self.count(turn, Priest(operation.number, state.vote, "promise", best=state.vote), turn.node)

    def receive(self, turn: Turn, state: Priest, sender: Node, message: Any) -> Priest:
        match message:
            case "prepare", ballot if ballot > state.promised:
                turn.send(sender, ("promise", ballot, state.vote))
                return Priest(ballot, state.vote)
            case "accept", vote if vote.ballot >= state.promised:
                turn.send(sender, ("accepted", vote.ballot))
                return Priest(vote.ballot, vote)
            case state.awaited, state.promised, *votes:
                return self.count(turn, state._replace(best=self.latest([state.best, *votes])), sender)
        return state

    def latest(self, votes: list[Vote]) -> Vote:
        """The vote to build on."""
        return max(votes)

    def count(self, turn: Turn, state: Priest, node: Node) -> Priest:
        """One more node has answered; a majority ends the phase."""
        ballot, heard = state.promised, state.heard | {node}
        if len(heard) < turn.majority:
            return state._replace(heard=heard)
        if state.awaited == "accepted":
            turn.decide("the decree", state.vote.value)
            turn.answer(Operation("proposal", ballot), state.vote.value)
            return Priest(ballot, state.vote)
        vote = Vote(ballot, state.best.value or ballot)
        turn.broadcast(("accept", vote))
        return self.count(turn, Priest(ballot, vote, "accepted"), turn.node)


class AnyVote(Synod):
    """A proposer builds on the first vote it hears of, not on the latest."""

    def latest(self, votes: list[Vote]) -> Vote:
        return next((vote for vote in votes if vote.ballot), Vote())


class ForgetsPromise(Synod):
    """Votes are durable, promises are not."""

    def crash(self, turn: Turn, state: Priest) -> Priest:
        return Priest(state.vote.ballot, state.vote)


MODEL = Synod()
MUTANTS = {"builds-on-any-vote": AnyVote(), "forgets-promise": ForgetsPromise()}
