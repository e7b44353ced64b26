"""Memoized transitions of single nodes. There are millions of global states but only thousands of local ones.

Two optimistic assumptions shrink the state space, and both are verified on every transition that the search
uses: that node IDs are symmetric, and that a node which ignores a message will always ignore it.
"""

import traceback
from collections import Counter
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, NamedTuple

from comity.explorer.checker import INVOKED, UNKNOWN, Call, Operation, Violation
from comity.explorer.model import Model, Node, Turn, Unexplorable

RECEIVE, REQUEST, TIMEOUT, SYNC, CRASH = "receive", "request", "timeout", "sync", "crash"
"""The kinds of input event, each the name of the `Model` method that handles it."""
LOSE = "lose"
"""The event with which an ordered link loses messages after a crash. The model does not see it."""
MAX_SYMMETRIC_NODES = 5
"""Symmetry reduction permutes at most this many nodes (the last ones), since it tries every permutation."""
DETERMINISM_CHECKS = 50
"""Number of initial transitions that are computed twice to detect a nondeterministic model."""

Renaming = Mapping[Node, Node]
"""A permutation of node IDs."""


class Asymmetric(Exception):
    """The model is not symmetric under permutation of node IDs."""


class NotIgnorable(Exception):
    """A node reacted to a message that it had ignored earlier. The argument is the message's kind."""


@dataclass(eq=False, slots=True)
class InputEvent:
    """An input event for one node. Instances are interned."""

    number: int
    """A serial number, assigned on interning."""
    node: Node
    method: str
    """The name of the `Model` method that handles the event."""
    arguments: tuple[Any, ...]
    images: tuple[InputEvent, ...] = ()
    """This event under each permutation of node IDs, computed on demand."""


class NodeState(NamedTuple):
    """A node's model state together with its pending client operations."""

    node: Node
    state: Any
    waiting: frozenset[Operation] = frozenset()
    """The client operations that are pending on this node."""
    latest: int = 0
    """The number of the last operation invoked on this node. Without it, a node could return to an earlier
    state after an operation, and would then appear to react to that operation's late replies.
    """


@dataclass(eq=False, slots=True)
class LocalState:
    """An interned `NodeState`, with its cached transitions and its image under each node permutation."""

    number: int
    """A serial number, assigned on interning."""
    node_state: NodeState
    images: tuple[LocalState, ...] = ()
    reactions: dict[InputEvent, Reaction | None] = field(default_factory=dict)
    """The cached reaction to each event; None if the node ignores it."""
    successors: dict[LocalState, None] = field(default_factory=dict)
    """The states to which the search has moved a node from this one, as an ordered set."""
    dropped: dict[InputEvent, None] = field(default_factory=dict)
    """In-flight messages that the search discarded because the node ignores them in this state or ignored
    them in an earlier one.
    """
    bits: dict[tuple[InputEvent, int], int] = field(default_factory=dict)
    """The bit position assigned to each (message, copy number) that has been in flight to a node in this
    state.
    """


class Reaction(NamedTuple):
    """The result of one node handling one event: its next state, the messages it sends, the facts it emits
    for the safety monitor, and any violation.
    """

    after: LocalState
    sent: tuple[InputEvent, ...] = ()
    facts: tuple[Hashable, ...] = ()
    violation: str = ""


def with_nodes_permuted(value: Any, names: Renaming) -> Any:
    """Return `value` with its node IDs permuted according to `names`."""
    kind = type(value)
    if kind is Node:
        return names.get(value, value)
    if isinstance(value, tuple):
        return tuple.__new__(kind, [with_nodes_permuted(each, names) for each in value])
    return frozenset([with_nodes_permuted(each, names) for each in value]) if kind is frozenset else value


def typed_key(value: Any) -> Any:
    """Return a hash key for `value` that includes tuple types, because `Prepare(1)` and `Accepted(1)` compare
    equal.
    """
    if isinstance(value, tuple):
        return (type(value), *map(typed_key, value))
    if type(value) is frozenset:
        return frozenset(map(typed_key, value))
    if _is_mutable(value):
        raise Unexplorable(
            f"{value!r} is mutable: build states, messages and facts from (named) tuples and frozensets"
        )
    return (bool, value) if type(value) is bool else value


def _is_mutable(value: Any) -> bool:
    """Return True if `value` is unhashable or hashed by identity, in which case a mutation would go
    unnoticed.
    """
    try:
        value.__hash__()
    except TypeError:
        return True
    hashing: object = type(value).__hash__
    by_address = hashing is object.__hash__
    return by_address and not callable(value) and (hasattr(value, "__dict__") or hasattr(value, "__slots__"))


def violation_message(error: Exception) -> str:
    """Return the violation message for an exception from the model. Re-raises `Unexplorable` and
    `MemoryError`.
    """
    if isinstance(error, Unexplorable | MemoryError):
        raise error
    if isinstance(error, Violation) and str(error):
        return str(error)
    place = traceback.extract_tb(error.__traceback__)[-1]
    file = place.filename.rpartition("/")[2]
    return f"{type(error).__name__} in {file}, line {place.lineno}: {str(error) or place.line}"


class Reactions:
    """A cache of a model's per-node transitions."""

    def __init__(self, model: Model[Any], nodes: int, symmetry: bool, ordered_links: bool = False) -> None:
        self.model, self.ordered_links = model, ordered_links
        self.nodes = tuple(Node(number + 1) for number in range(nodes))
        self.local_states: dict[Hashable, LocalState] = {}
        self.events: dict[Hashable, InputEvent] = {}
        self.computed_count = 0
        self.called_methods: set[str] = set()
        """The handlers that have run."""
        self.initial_reactions = [self._start(Turn(node, self.nodes)) for node in self.nodes]
        swapped = self.nodes[-MAX_SYMMETRIC_NODES:] if symmetry else ()
        orders = (dict(zip(swapped, order, strict=True)) for order in permutations(swapped))
        node_states = frozenset(each.after.node_state for each in self.initial_reactions)
        self.renamings = [
            names
            for names in orders
            if typed_key(with_nodes_permuted(node_states, names)) == typed_key(node_states)
        ]
        """The node permutations that preserve the initial states. They form a group, listed with the identity
        first.
        """

    def _start(self, turn: Turn) -> Reaction:
        try:
            state = self.model.start(turn)
        except Exception as error:
            raise Unexplorable(f"{turn.node} failed to start: {violation_message(error)}") from error
        return self._reaction(turn, NodeState(turn.node, state))

    def _intern_local_state(self, node_state: NodeState) -> LocalState:
        return self.local_states.setdefault(
            typed_key(node_state), LocalState(len(self.local_states), node_state)
        )

    def event(self, node: Node, method: str, *arguments: Any) -> InputEvent:
        """Return the interned event with these fields."""
        key = (node, method, typed_key(arguments))
        return self.events.setdefault(key, InputEvent(len(self.events), node, method, arguments))

    def local_images(self, local: LocalState) -> tuple[LocalState, ...]:
        """Return `local` with its node IDs permuted, once for each permutation used in symmetry reduction."""
        if not local.images:
            others = (
                self._intern_local_state(with_nodes_permuted(local.node_state, names))
                for names in self.renamings[1:]
            )
            local.images = (local, *others)
        return local.images

    def event_images(self, event: InputEvent) -> tuple[InputEvent, ...]:
        """Return `event` with its node IDs permuted, once for each permutation used in symmetry reduction."""
        if not event.images:
            parts = (event.node, event.method, *event.arguments)
            event.images = tuple(self.event(*with_nodes_permuted(parts, names)) for names in self.renamings)
        return event.images

    def timers(self, local: LocalState) -> list[str]:
        """Return the timers that can fire in a local state. Raises `Asymmetric`."""
        try:
            own, *others = (
                sorted(self.model.timers(each.node_state.state)) for each in self.local_images(local)
            )
        except Exception as error:
            raise Unexplorable(f"`timers` failed: {violation_message(error)}") from error
        if any(each != own for each in others):
            raise Asymmetric
        return own

    def reaction_to(self, local: LocalState, event: InputEvent) -> Reaction | None:
        """Return the node's reaction to an event, or None if it ignores it. Raises `Asymmetric`."""
        if event in local.reactions:
            return local.reactions[event]
        own = local.reactions[event] = self._compute(local, event)
        self.computed_count += 1
        if self.computed_count <= DETERMINISM_CHECKS and self._compute(local, event) != own:
            raise Unexplorable(
                f"`{event.method}` is not deterministic: it must not use a clock, randomness or "
                "data outside the node's state"
            )
        for place in range(1, len(self.renamings)):
            symmetric, cause = self.local_images(local)[place], self.event_images(event)[place]
            other = symmetric.reactions.setdefault(cause, self._compute(symmetric, cause))
            if self._permuted_reaction(own, place) != self._permuted_reaction(other, 0):
                raise Asymmetric
        return own

    def _permuted_reaction(self, reaction: Reaction | None, place: int) -> object:
        """Return a comparable form of `reaction` under the node permutation `renamings[place]`."""
        if not reaction:
            return None
        sent = [self.event_images(each)[place] for each in reaction.sent]
        return (
            self.local_images(reaction.after)[place],
            sorted(sent, key=lambda each: each.node) if self.ordered_links else Counter(sent),
            typed_key(with_nodes_permuted(reaction.facts, self.renamings[place])),
            bool(reaction.violation),
        )

    def _compute(self, local: LocalState, event: InputEvent) -> Reaction | None:
        node, before, waiting, latest = local.node_state
        turn = Turn(node, self.nodes)
        self.called_methods.add(event.method)
        try:
            state = getattr(self.model, event.method)(turn, before, *event.arguments)
        # Any exception is a violation; its trace is what the author needs.
        except Exception as error:  # noqa: BLE001
            return Reaction(local, violation=violation_message(error))
        if state is None and before is not None:
            raise Unexplorable(f"`{event.method}` returned None in state {before!r}: return the next state")
        if event.method == CRASH:
            turn.facts[:0] = [Call(operation, UNKNOWN) for operation in sorted(waiting)]
        if not turn.sent and not turn.facts and (state is before or typed_key(state) == typed_key(before)):
            return None
        if event.method == REQUEST:
            turn.facts.insert(0, Call(event.arguments[0], INVOKED))
            latest = event.arguments[0].number
        return self._reaction(turn, NodeState(node, state, waiting, latest))

    def _reaction(self, turn: Turn, node_state: NodeState) -> Reaction:
        """Build the `Reaction` from a turn's output, updating the node's pending operations."""
        facts, waiting = [], node_state.waiting
        for fact in turn.facts:
            if isinstance(fact, Call):
                if fact.stage != INVOKED and fact.operation not in waiting:
                    continue  # No client is waiting for this operation on this node.
                waiting ^= {fact.operation}
            facts.append(fact)
        sent = tuple(self.event(target, RECEIVE, turn.node, message) for target, message in turn.sent)
        return Reaction(self._intern_local_state(node_state._replace(waiting=waiting)), sent, tuple(facts))

    def record_step(self, local: LocalState, after: LocalState) -> None:
        """Record that a node went from state `local` to `after`. Raises `NotIgnorable` if `after`, or a later
        state, reacts to a message that was dropped as ignorable in `local`.
        """
        if after not in local.successors:
            local.successors[after] = None
            for message in list(local.dropped):
                self.record_drop(after, message)

    def record_drop(self, local: LocalState, message: InputEvent) -> None:
        """Record that `message` was dropped in `local`, and verify that every successor state recorded so far
        ignores it too. Raises `NotIgnorable`.
        """
        due = [(local, message)]
        while due:
            local, message = due.pop()
            if message not in local.dropped:
                if self.reaction_to(local, message):
                    raise NotIgnorable(self.model.kind(message.arguments[1]))
                local.dropped[message] = None
                due += [(after, message) for after in local.successors]
                due += zip(self.local_images(local), self.event_images(message), strict=True)

    def reset_search(self) -> None:
        """Forget the dropped messages and recorded steps for a new search, keeping the cached transitions."""
        for local in self.local_states.values():
            local.successors, local.dropped = {}, {}
