"""What a model is: functions from a node's state and a stimulus to its next state."""

from __future__ import annotations

import abc
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from comity.explorer.checker import ANSWERED, READ, REFUSED, UNKNOWN, WRITE, Call, Decision, Judge, Operation

State = TypeVar("State")


class Unexplorable(Exception):
    """The model cannot be searched; the words say what to change."""


@dataclass(frozen=True, order=True, slots=True)
class Node:
    """A node's name. It is no plain number, so that symmetry can find it in states and messages."""

    number: int
    """From 1."""

    def __repr__(self) -> str:
        return f"node {self.number}"


class Bounds(NamedTuple):
    """The size of a world: how much of each a run may have at most."""

    nodes: int = 3
    operations: int = 2
    clients: int = 2
    """Operations that wait for their answer at one time."""
    crashes: int = 0
    timeouts: int = 0
    duplicates: int = 0


class Turn:
    """What a node knows of the world, and does to it, in one step."""

    def __init__(self, node: Node, nodes: tuple[Node, ...]) -> None:
        self.node, self.nodes = node, nodes
        self.majority = len(nodes) // 2 + 1
        self.sent: list[tuple[Node, Hashable]] = []
        self.facts: list[Hashable] = []

    def send(self, target: Node, message: Hashable) -> None:
        """Send a message, which arrives at any later time, or never."""
        if target not in self.nodes:
            raise ValueError(f"{target!r} is not one of {self.nodes}")
        self.sent.append((target, message))

    def broadcast(self, message: Hashable) -> None:
        """Send a message to all other nodes."""
        self.sent += [(target, message) for target in self.nodes if target != self.node]

    def answer(self, operation: Operation, value: Hashable = None) -> None:
        """An operation that was asked here took effect; a read gives this value."""
        self.tell(Call(operation, ANSWERED, value))

    def refuse(self, operation: Operation) -> None:
        """It took no effect, and never will."""
        self.tell(Call(operation, REFUSED))

    def give_up(self, operation: Operation) -> None:
        """It may have taken effect, or may yet."""
        self.tell(Call(operation, UNKNOWN))

    def decide(self, question: Hashable, value: Hashable) -> None:
        """Settle a question: nobody may ever decide it otherwise."""
        self.tell(Decision(question, value))

    def tell(self, fact: Hashable) -> None:
        """Give a fact to `Model.observe`."""
        self.facts.append(fact)


class Model(abc.ABC, Generic[State]):
    """A protocol. States and messages are values that can be hashed: tuples, named tuples, frozensets.

    A method depends on nothing but its arguments. One that returns the state as it was and does nothing with
    its turn is no step: the message stays on its way, the client does not ask. What it raises is a violation.
    """

    bounds = Bounds()
    """The world that is searched unless another is asked for."""
    requests: tuple[str, ...] = (WRITE, READ)
    """The kinds of operations; each may be asked of any node at any time."""
    observed: Any = Judge()
    """What `observe` begins with."""

    @abc.abstractmethod
    def start(self, turn: Turn) -> State:
        """The first state of a node."""

    @abc.abstractmethod
    def receive(self, turn: Turn, state: State, sender: Node, message: Any) -> State:
        """A message arrives."""

    def request(self, turn: Turn, state: State, operation: Operation) -> State:
        """A client asks."""
        return state

    def timers(self, state: State) -> Iterable[str]:
        """The names of the time-outs that could come now."""
        return ()

    def timeout(self, turn: Turn, state: State, timer: str) -> State:
        """One of them comes."""
        return state

    def sync(self, turn: Turn, state: State) -> State:
        """The disk has finished a write."""
        return state

    def crash(self, turn: Turn, state: State) -> State:
        """The node crashes and is back, with what was durable. Its clients have gone."""
        return state

    def observe(self, observed: Any, fact: Any) -> Any:
        """Take note of what any node has told, in the order of the run. Raises `Violation`."""
        return observed.after(fact)

    def check(self, states: Mapping[Node, State]) -> None:
        """Raise `Violation` where nodes may not be in these states together."""

    def kind(self, message: Any) -> str:
        """What sort of message this is: the word that a plain tuple begins with, or the name of its type."""
        first = message[0] if type(message) is tuple and message else message
        return first if isinstance(first, str) else type(message).__name__
