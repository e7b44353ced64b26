"""The `Model` interface: pure functions from a node's state and an input event to its next state."""

import abc
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from comity.explorer.checker import (
    ANSWERED,
    READ,
    REFUSED,
    UNKNOWN,
    WRITE,
    Call,
    Decision,
    Operation,
    SafetyMonitor,
)


class Unexplorable(Exception):
    """The model cannot be explored; the message says what to change."""


@dataclass(frozen=True, order=True, slots=True)
class Node:
    """A node ID. It is a distinct type so that symmetry reduction can find it in states and messages."""

    number: int
    """The node's number, starting at 1."""

    def __repr__(self) -> str:
        return f"node {self.number}"


class _Unset(int):
    """A bound that was not given. It counts as 0 until `Bounds.for_model` replaces it."""


class Bounds(NamedTuple):
    """The bounds of a search: the number of nodes, and the maximum of each kind of event per trace.

    `crashes` and `timeouts` default to 1 for a model that handles such events, and otherwise to 0.
    """

    nodes: int = 3
    operations: int = 2
    clients: int = 2
    """Maximum number of concurrently pending operations."""
    crashes: int = _Unset()
    timeouts: int = _Unset()
    duplicates: int = 0

    def for_model(self, model: Model[Any]) -> Bounds:
        """Return these bounds, with the defaults that let each of the model's handlers run."""
        crashes, timeouts = int(defines(model, "crash")), int(defines(model, "timers", "timeout"))
        return self._replace(
            crashes=crashes if isinstance(self.crashes, _Unset) else self.crashes,
            timeouts=timeouts if isinstance(self.timeouts, _Unset) else self.timeouts,
        )


class Turn:
    """The context of one step of one node: its identity and peers, and the messages and facts (client
    responses, decisions) that it emits.
    """

    def __init__(self, node: Node, nodes: tuple[Node, ...]) -> None:
        self.node, self.nodes = node, nodes
        self.majority = len(nodes) // 2 + 1
        self.sent: list[tuple[Node, Hashable]] = []
        self.facts: list[Hashable] = []

    def send(self, target: Node, message: Hashable) -> None:
        """Send a message, which may arrive at any later time or never."""
        if target not in self.nodes:
            raise ValueError(f"{target!r} is not one of {self.nodes}")
        self.sent.append((target, message))

    def broadcast(self, message: Hashable) -> None:
        """Send a message to all other nodes."""
        self.sent += [(target, message) for target in self.nodes if target != self.node]

    def answer(self, operation: Operation, value: Hashable = None) -> None:
        """Complete an operation invoked on this node as successful. For a read, `value` is the result."""
        self.tell(Call(operation, ANSWERED, value))

    def refuse(self, operation: Operation) -> None:
        """Complete an operation as failed: it did not take effect and never will."""
        self.tell(Call(operation, REFUSED))

    def give_up(self, operation: Operation) -> None:
        """Complete an operation as indeterminate: it may have taken effect, or may do so later."""
        self.tell(Call(operation, UNKNOWN))

    def decide(self, question: Hashable, value: Hashable) -> None:
        """Decide `value` for `question`. It is a violation if any node ever decides a different value."""
        self.tell(Decision(question, value))

    def tell(self, fact: Hashable) -> None:
        """Emit a fact (an observable event, such as a decision) for the safety monitor in `Model.observe`."""
        self.facts.append(fact)


class Model[State](abc.ABC):
    """A protocol model. States and messages must be immutable and hashable: tuples, named tuples, frozensets.

    Methods must be deterministic functions of their arguments. A call that returns the state unchanged and
    emits nothing is a disabled step: the message stays in flight, or the request is not made. Any exception
    is reported as a violation.
    """

    bounds = Bounds()
    """The default search bounds."""
    requests: tuple[str, ...] = (WRITE, READ)
    """The kinds of client operation. Each can be invoked on any node at any time."""
    observed: Any = SafetyMonitor()
    """The initial monitor state, passed to the first call of `observe`."""

    @abc.abstractmethod
    def start(self, turn: Turn) -> State:
        """Return a node's initial state."""

    @abc.abstractmethod
    def receive(self, turn: Turn, state: State, sender: Node, message: Any) -> State:
        """Handle a message and return the next state."""

    def request(self, turn: Turn, state: State, operation: Operation) -> State:
        """Handle a client request and return the next state."""
        return state

    def timers(self, state: State) -> Iterable[str]:
        """Return the names of the timers that can fire in `state`."""
        return ()

    def timeout(self, turn: Turn, state: State, timer: str) -> State:
        """Handle the expiry of `timer` and return the next state."""
        return state

    def sync(self, turn: Turn, state: State) -> State:
        """Handle the completion of a disk write and return the next state."""
        return state

    def crash(self, turn: Turn, state: State) -> State:
        """Return the state after a crash and restart. The node's pending operations become indeterminate."""
        return state

    def observe(self, observed: Any, fact: Any) -> Any:
        """Return the monitor state after `fact`. Facts from all nodes arrive in trace order. Raises
        `Violation`.
        """
        return observed.after(fact)

    def check(self, states: Mapping[Node, State]) -> bool | None:
        """Check a global invariant: raise `Violation` or return False if the nodes must not be in these
        states at the same time.
        """
        return None

    def kind(self, message: Any) -> str:
        """Return the message's kind: the message itself if it is a string, the first element of a plain tuple
        that starts with a string, and otherwise a type name.
        """
        first = message[0] if type(message) is tuple and message else message
        return first if isinstance(first, str) else type(message).__name__


def defines(model: Model[Any], *methods: str) -> bool:
    """Return True if the model replaces any of these methods of `Model`."""
    return any(
        getattr(getattr(model, name), "__func__", None) is not getattr(Model, name) for name in methods
    )
