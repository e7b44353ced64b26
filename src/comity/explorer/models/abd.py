"""The ABD register: any node reads or writes in two majority phases (Attiya, Bar-Noy and Dolev 1995)."""

from typing import Any, NamedTuple

from comity.explorer import Bounds, Model, Node, Operation, Spec, Turn


class Copy(NamedTuple):
    """A versioned value. Values are unique, so they break version ties without node IDs."""

    version: int = 0
    value: int = 0


class Replica(NamedTuple):
    """The state of one node. Only `held`, its stored copy, is durable."""

    held: Copy = Copy()
    operation: Operation | None = None
    awaited: str = ""
    """The type of reply that the current phase waits for, or "" if no operation is pending."""
    heard: frozenset[Node] = frozenset()
    """The nodes that have replied in the current phase."""
    best: Copy = Copy()
    """The newest copy seen in the query phase, or the copy being stored in the second phase."""


class Abd(Model[Replica]):
    """ABD: query a majority for the newest copy, then store that copy or a newer one on a majority."""

    bounds = Bounds(operations=3)
    spec: Spec
    """Set on `MODEL` alone, so that a subclass is held only to the properties that it states."""

    def start(self, turn: Turn) -> Replica:
        return Replica()

    def crash(self, turn: Turn, state: Replica) -> Replica:
        return Replica(state.held)

    def request(self, turn: Turn, state: Replica, operation: Operation) -> Replica:
        if state.operation:
            return state
        turn.broadcast(("query", operation))
        return self.count(turn, Replica(state.held, operation, "holds"), turn.node)

    def receive(self, turn: Turn, state: Replica, sender: Node, message: Any) -> Replica:
        match message:
            case "query", operation:
                turn.send(sender, ("holds", operation, state.held))
            case "store", operation, copy:
                turn.send(sender, ("stored", operation))
                return state._replace(held=max(state.held, copy))
            case state.awaited, state.operation, *copies:
                return self.count(turn, state._replace(best=max([state.best, *copies])), sender)
        return state

    def count(self, turn: Turn, state: Replica, node: Node) -> Replica:
        """Count a reply from `node`, and end the current phase on a majority."""
        operation, responders = state.operation, state.heard | {node}
        assert operation
        if len(responders) < turn.majority:
            return state._replace(heard=responders)
        if state.awaited == "stored":
            turn.answer(operation, state.best.value)
            return Replica(state.held)
        best = max(state.best, state.held)
        return self.store(
            turn, operation, best if operation.kind == "read" else Copy(best.version + 1, operation.number)
        )

    def store(self, turn: Turn, operation: Operation, copy: Copy) -> Replica:
        """Start the second phase, which stores `copy` on a majority."""
        turn.broadcast(("store", operation, copy))
        return self.count(turn, Replica(copy, operation, "stored", best=copy), turn.node)


class NoWriteBack(Abd):
    """A mutant whose reads return the newest copy without writing it back to a majority."""

    def count(self, turn: Turn, state: Replica, node: Node) -> Replica:
        if state.operation and state.operation.kind == "read" and len(state.heard | {node}) >= turn.majority:
            turn.answer(state.operation, max(state.best, state.held).value)
            return Replica(state.held)
        return super().count(turn, state, node)


MODEL = Abd()
MODEL.spec = Spec(
    reachable={"every node stores a write": lambda states: all(each.held.value for each in states.values())}
)
MUTANTS = {"no-write-back": NoWriteBack()}
# A crash multiplies the states of three operations, so it is left to `--operations 2 --crashes 1`.
MODEL.bounds = MUTANTS["no-write-back"].bounds = Bounds(operations=3, crashes=0)
