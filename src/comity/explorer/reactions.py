"""Memoized transitions of single nodes. There are millions of global states but only thousands of local ones.

Two optimistic assumptions shrink the state space, and both are verified on every transition that the search
uses: that node IDs are symmetric, and that a node which ignores a message will always ignore it.
"""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, NamedTuple

from comity.explorer.checker import ASKED, UNKNOWN, Call, Operation, Violation
from comity.explorer.model import Model, Node, Turn, Unexplorable

RECEIVE, REQUEST, TIMEOUT, SYNC, CRASH = "receive", "request", "timeout", "sync", "crash"
SWAPPED_NODES = 5
"""Symmetry reduction permutes at most this many nodes (the last ones), since it tries every permutation."""
ASKED_TWICE = 50
"""Number of initial transitions that are computed twice to detect a nondeterministic model."""

Renaming = Mapping[Node, Node]


class Asymmetric(Exception):
    """The model is not symmetric under permutation of node IDs."""


class Heeded(Exception):
    """A node reacted to a message that it had ignored earlier. The argument is the message's kind."""


@dataclass(eq=False, slots=True)
class Stimulus:
    """An input event for one node. Instances are interned."""

    number: int
    node: Node
    method: str
    """The name of the `Model` method that handles the event."""
    arguments: tuple[Any, ...]
    images: tuple[Stimulus, ...] = ()


class Standing(NamedTuple):
    """A node's model state together with its pending client operations."""

    node: Node
    state: Any
    waiting: frozenset[Operation] = frozenset()
    latest: int = 0
    """The number of the last operation invoked on this node. Without it, a node could return to an earlier
    state after an operation, and would then appear to react to that operation's late replies.
    """


@dataclass(eq=False, slots=True)
class Local:
    """An interned `NodeState` with its cached transitions and symmetry images."""

    number: int
    standing: Standing
    images: tuple[Local, ...] = ()
    reactions: dict[Stimulus, Reaction | None] = field(default_factory=dict)
    successors: dict[Local, None] = field(default_factory=dict)
    forgotten: dict[Stimulus, None] = field(default_factory=dict)
    """Messages dropped as ignored in this state or in one of its predecessors."""
    bits: dict[tuple[Stimulus, int], int] = field(default_factory=dict)
    """The bit assigned to each (message, copy number) ever in flight to this state."""


class Reaction(NamedTuple):
    """The result of one node handling one event: its next state, messages, facts and any violation."""

    after: Local
    sent: tuple[Stimulus, ...] = ()
    facts: tuple[Hashable, ...] = ()
    flaw: str = ""


def renamed(value: Any, names: Renaming) -> Any:
    """Return `value` with its node IDs permuted according to `names`."""
    kind = type(value)
    if kind is Node:
        return names.get(value, value)
    if isinstance(value, tuple):
        return tuple.__new__(kind, [renamed(each, names) for each in value])
    return frozenset([renamed(each, names) for each in value]) if kind is frozenset else value


def typed(value: Any) -> Any:
    """Return a hash key for `value` that includes tuple types, because `Prepare(1)` and `Accepted(1)` compare
    equal.
    """
    if isinstance(value, tuple):
        return (type(value), *map(typed, value))
    if type(value) is frozenset:
        return frozenset(map(typed, value))
    if _can_change(value):
        raise Unexplorable(
            f"{value!r} is mutable: build states, messages and facts from (named) tuples and frozensets"
        )
    return (bool, value) if type(value) is bool else value


def _can_change(value: Any) -> bool:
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


def flaw_of(error: Exception) -> str:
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

    def __init__(self, model: Model[Any], nodes: int, symmetry: bool) -> None:
        self.model = model
        self.nodes = tuple(Node(number + 1) for number in range(nodes))
        self.locals: dict[Hashable, Local] = {}
        self.stimuli: dict[Hashable, Stimulus] = {}
        self.questions = 0
        self.first = [self._start(Turn(node, self.nodes)) for node in self.nodes]
        swapped = self.nodes[-SWAPPED_NODES:] if symmetry else ()
        orders = (dict(zip(swapped, order, strict=True)) for order in permutations(swapped))
        standings = frozenset(each.after.standing for each in self.first)
        self.renamings = [names for names in orders if typed(renamed(standings, names)) == typed(standings)]
        """The node permutations that preserve the initial states. They form a group, listed with the identity
        first.
        """

    def _start(self, turn: Turn) -> Reaction:
        try:
            state = self.model.start(turn)
        except Exception as error:
            raise Unexplorable(f"{turn.node} failed to start: {flaw_of(error)}") from error
        return self._reaction(turn, Standing(turn.node, state))

    def _local(self, standing: Standing) -> Local:
        return self.locals.setdefault(typed(standing), Local(len(self.locals), standing))

    def stimulus(self, node: Node, method: str, *arguments: Any) -> Stimulus:
        """Return the interned event with these fields."""
        key = (node, method, typed(arguments))
        return self.stimuli.setdefault(key, Stimulus(len(self.stimuli), node, method, arguments))

    def local_images(self, local: Local) -> tuple[Local, ...]:
        """Return the image of a local state under each node permutation."""
        if not local.images:
            others = (self._local(renamed(local.standing, names)) for names in self.renamings[1:])
            local.images = (local, *others)
        return local.images

    def images(self, stimulus: Stimulus) -> tuple[Stimulus, ...]:
        """Return the image of an event under each node permutation."""
        if not stimulus.images:
            parts = (stimulus.node, stimulus.method, *stimulus.arguments)
            stimulus.images = tuple(self.stimulus(*renamed(parts, names)) for names in self.renamings)
        return stimulus.images

    def timers(self, local: Local) -> list[str]:
        """Return the timers that can fire in a local state. Raises `Asymmetric`."""
        try:
            own, *others = (
                sorted(self.model.timers(each.standing.state)) for each in self.local_images(local)
            )
        except Exception as error:
            raise Unexplorable(f"`timers` failed: {flaw_of(error)}") from error
        if any(each != own for each in others):
            raise Asymmetric
        return own

    def to(self, local: Local, stimulus: Stimulus) -> Reaction | None:
        """Return the node's reaction to an event, or None if it ignores it. Raises `Asymmetric`."""
        if stimulus in local.reactions:
            return local.reactions[stimulus]
        own = local.reactions[stimulus] = self._ask(local, stimulus)
        self.questions += 1
        if self.questions <= ASKED_TWICE and self._ask(local, stimulus) != own:
            raise Unexplorable(
                f"`{stimulus.method}` is not deterministic: it must not use a clock, randomness or "
                "data outside the node's state"
            )
        for place in range(1, len(self.renamings)):
            twin, cause = self.local_images(local)[place], self.images(stimulus)[place]
            other = twin.reactions.setdefault(cause, self._ask(twin, cause))
            if self._image(own, place) != self._image(other, 0):
                raise Asymmetric
        return own

    def _image(self, reaction: Reaction | None, place: int) -> object:
        return reaction and (
            self.local_images(reaction.after)[place],
            Counter(self.images(each)[place] for each in reaction.sent),
            typed(renamed(reaction.facts, self.renamings[place])),
            bool(reaction.flaw),
        )

    def _ask(self, local: Local, stimulus: Stimulus) -> Reaction | None:
        node, before, waiting, latest = local.standing
        turn = Turn(node, self.nodes)
        try:
            state = getattr(self.model, stimulus.method)(turn, before, *stimulus.arguments)
        # Any exception is a violation; its trace is what the author needs.
        except Exception as error:  # noqa: BLE001
            return Reaction(local, flaw=flaw_of(error))
        if state is None and before is not None:
            raise Unexplorable(
                f"`{stimulus.method}` returned None in state {before!r}: return the next state"
            )
        if stimulus.method == CRASH:
            turn.facts[:0] = [Call(operation, UNKNOWN) for operation in sorted(waiting)]
        if not turn.sent and not turn.facts and (state is before or typed(state) == typed(before)):
            return None
        if stimulus.method == REQUEST:
            turn.facts.insert(0, Call(stimulus.arguments[0], ASKED))
            latest = stimulus.arguments[0].number
        return self._reaction(turn, Standing(node, state, waiting, latest))

    def _reaction(self, turn: Turn, standing: Standing) -> Reaction:
        facts, waiting = [], standing.waiting
        for fact in turn.facts:
            if isinstance(fact, Call):
                if fact.stage != ASKED and fact.operation not in waiting:
                    continue  # No client is waiting for this operation on this node.
                waiting ^= {fact.operation}
            facts.append(fact)
        sent = tuple(self.stimulus(target, RECEIVE, turn.node, message) for target, message in turn.sent)
        return Reaction(self._local(standing._replace(waiting=waiting)), sent, tuple(facts))

    def follow(self, local: Local, after: Local) -> None:
        """Record that the search moved a node from `local` to `after`. Raises `NotIgnorable`."""
        if after not in local.successors:
            local.successors[after] = None
            for message in list(local.forgotten):
                self.forget(after, message)

    def forget(self, local: Local, message: Stimulus) -> None:
        """Record that `message` was dropped in `local`, and verify that all successors ignore it. Raises
        `NotIgnorable`.
        """
        due = [(local, message)]
        while due:
            local, message = due.pop()
            if message not in local.forgotten:
                if self.to(local, message):
                    raise Heeded(self.model.kind(message.arguments[1]))
                local.forgotten[message] = None
                due += [(after, message) for after in local.successors]
                due += zip(self.local_images(local), self.images(message), strict=True)

    def begin_again(self) -> None:
        """Forget the dropped messages and recorded steps for a new search, keeping the cached transitions."""
        for local in self.locals.values():
            local.successors, local.forgotten = {}, {}
