"""Single-decree Paxos on plain tuples. An operation's number is both its ballot and its proposed value.

`synod.Synod` runs this model for a subclass that overrides `latest` or `count`, or whose `crash` uses the
fields of `PlainPriest`.
"""

from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Operation, Turn


class Vote(NamedTuple):
    """An accepted proposal. Ballot 0 means that none was accepted."""

    ballot: int = 0
    value: int = 0


class PlainPriest(NamedTuple):
    """The state of a combined proposer and acceptor (a "priest" in Lamport's paper).

    `promised` and `vote` are durable. The other fields track the ballot that it leads, until it sees a higher
    one.
    """

    promised: int = 0
    vote: Vote = Vote()
    awaited: str = ""
    """The type of reply that the current phase waits for, or "" if the node leads no ballot."""
    heard: frozenset[Node] = frozenset()
    """The nodes that have replied in the current phase."""
    best: Vote = Vote()
    """The highest-ballot vote reported in the promises so far."""


class PlainSynod(Model[Any]):
    """Paxos: collect promises from a majority, then have a majority accept the highest-ballot value
    reported.
    """

    bounds = Bounds(operations=3, clients=3, crashes=1)
    requests = ("proposal",)

    def start(self, turn: Turn) -> Any:
        return PlainPriest()

    def crash(self, turn: Turn, state: PlainPriest) -> Any:
        return PlainPriest(state.promised, state.vote)

    def request(self, turn: Turn, state: PlainPriest, operation: Operation) -> Any:
        turn.broadcast(("prepare", operation.number))
        return self.count(
            turn, PlainPriest(operation.number, state.vote, "promise", best=state.vote), turn.node
        )

    def receive(self, turn: Turn, state: PlainPriest, sender: Node, message: Any) -> Any:
        match message:
            case "prepare", ballot if ballot > state.promised:
                turn.send(sender, ("promise", ballot, state.vote))
                return PlainPriest(ballot, state.vote)
            case "accept", vote if vote.ballot >= state.promised:
                turn.send(sender, ("accepted", vote.ballot))
                return PlainPriest(vote.ballot, vote)
            case state.awaited, state.promised, *votes:
                return self.count(turn, state._replace(best=self.latest([state.best, *votes])), sender)
        return state

    def latest(self, votes: list[Vote]) -> Vote:
        """Return the vote whose value the proposer must adopt: the one with the highest ballot."""
        return max(votes)

    def count(self, turn: Turn, state: PlainPriest, node: Node) -> PlainPriest:
        """Count a reply from `node`, and end the current phase on a majority."""
        ballot, responders = state.promised, state.heard | {node}
        if len(responders) < turn.majority:
            return state._replace(heard=responders)
        if state.awaited == "accepted":
            turn.decide("the decree", state.vote.value)
            turn.answer(Operation("proposal", ballot), state.vote.value)
            return PlainPriest(ballot, state.vote)
        vote = Vote(ballot, state.best.value or ballot)
        turn.broadcast(("accept", vote))
        return self.count(turn, PlainPriest(ballot, vote, "accepted"), turn.node)
