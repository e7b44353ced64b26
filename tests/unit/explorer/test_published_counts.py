"""State counts match those that Stateright asserts for two of its examples.

The examples are `examples/paxos.rs` and `examples/linearizable-register.rs` at commit ab8c8be. In them, a
client is a node that writes once and then reads from the next server. The history is part of the state: each
operation records how many operations the other clients had finished when it began.
"""

from typing import Any, NamedTuple

import pytest

from comity.explorer import Bounds, Model, Node, Operation, Turn, explore
from comity.explorer.checker import ANSWERED, INVOKED, Call, SafetyMonitor


class WithClients(Model[Any]):
    servers: int
    observed = (frozenset[Any](), frozenset[Call](), SafetyMonitor())

    def first(self, node: Node) -> Any:
        raise NotImplementedError

    def serve(self, turn: Turn, state: Any, sender: Node, message: Any) -> Any:
        raise NotImplementedError

    def to_peers(self, turn: Turn, *message: Any) -> None:
        for peer in turn.nodes[: self.servers]:
            if peer != turn.node:
                turn.send(peer, message)

    def invoke(self, turn: Turn, kind: str, earlier: int) -> Operation:
        operation = Operation(kind, turn.node.number)
        turn.send(turn.nodes[(turn.node.number - 1 + earlier) % self.servers], (kind, operation))
        turn.tell(Call(operation, INVOKED))
        return operation

    def start(self, turn: Turn) -> Any:
        return self.first(turn.node) if turn.node.number <= self.servers else self.invoke(turn, "write", 0)

    def receive(self, turn: Turn, state: Any, sender: Node, message: Any) -> Any:
        if turn.node.number <= self.servers:
            return self.serve(turn, state, sender, message)
        if message[1] != state:
            return state
        turn.answer(*message[1:])
        return self.invoke(turn, "read", 1) if state.kind == "write" else "finished"

    def observe(self, observed: Any, fact: Call) -> Any:
        begun, ended, monitor = observed
        if fact.stage == ANSWERED:
            return begun, ended | {fact}, monitor.after(fact)
        return begun | {(fact.operation, ended)}, ended, monitor.after(fact)


class Acceptor(NamedTuple):
    ballot: tuple[int, int] = (0, 0)
    proposal: Any = None
    promises: frozenset[Any] = frozenset()
    votes: frozenset[Node] = frozenset()
    accepted: Any = ()
    decided: bool = False


class Paxos(WithClients):
    servers = 3

    def first(self, node: Node) -> Acceptor:
        return Acceptor()

    def serve(self, turn: Turn, state: Acceptor, sender: Node, message: Any) -> Acceptor:
        match state.decided, *message:
            case True, "read", operation:
                turn.send(sender, ("done", operation, state.accepted[1].number))
            case False, "write", operation if not state.proposal:
                ballot = (state.ballot[0] + 1, turn.node.number)
                self.to_peers(turn, "1a", ballot)
                return Acceptor(
                    ballot, operation, frozenset({(state.accepted, turn.node)}), accepted=state.accepted
                )
            case False, "1a", ballot if ballot > state.ballot:
                turn.send(sender, ("1b", ballot, state.accepted))
                return state._replace(ballot=ballot)
            case False, "1b", state.ballot, accepted:
                state = state._replace(promises=state.promises | {(accepted, sender)})
                if len(state.promises) == 2:
                    latest = max(state.promises)[0]
                    pair = (state.ballot, latest[1] if latest else state.proposal)
                    self.to_peers(turn, "2a", pair)
                    return state._replace(proposal=pair[1], accepted=pair, votes=state.votes | {turn.node})
            case False, "2a", pair if pair[0] >= state.ballot:
                turn.send(sender, ("2b", pair[0]))
                return state._replace(ballot=pair[0], accepted=pair)
            case False, "2b", state.ballot:
                self.to_peers(turn, "chosen", (state.ballot, state.proposal))
                turn.send(Node(state.proposal.number), ("done", state.proposal))
                return state._replace(votes=state.votes | {sender}, decided=True)
            case False, "chosen", pair:
                return state._replace(ballot=pair[0], accepted=pair, decided=True)
        return state


class Abd(WithClients):
    """ABD with two servers, so the peer's reply always completes a majority. A copy is (clock, server,
    value).
    """

    servers = 2

    def first(self, node: Node) -> Any:
        return (0, node.number, 0), None

    def serve(self, turn: Turn, state: Any, sender: Node, message: Any) -> Any:
        stored, phase = state
        match message, phase:
            case ("read" | "write", operation), None:
                self.to_peers(turn, "query", operation)
                return stored, (1, operation, stored)
            case ("query", operation), _:
                turn.send(sender, ("holds", operation, stored))
            case ("holds", operation, copy), (1, awaited, own) if operation == awaited:
                copy = max(copy, own)
                if operation.kind == "write":
                    copy = (copy[0] + 1, turn.node.number, operation.number)
                self.to_peers(turn, "store", operation, copy)
                return max(stored, copy), (2, operation, copy[2])
            case ("store", operation, copy), _:
                turn.send(sender, ("stored", operation))
                return max(stored, copy), phase
            case ("stored", operation), (2, awaited, value) if operation == awaited:
                turn.send(Node(operation.number), ("done", operation, value))
                return stored, None
        return state


@pytest.mark.slow
@pytest.mark.parametrize(("model", "published"), [(Paxos(), 16_668), (Abd(), 544)])
def test_state_count_with_two_clients_matches_stateright(model: WithClients, published: int) -> None:
    bounds = Bounds(nodes=model.servers + 2, operations=0)
    result = explore(model, bounds, symmetry=False, reduction=False)
    assert (result.verdict, result.states) == ("held", published)
    reduced = explore(model, bounds)
    assert reduced.verdict == "held"
    assert reduced.steps < result.steps
