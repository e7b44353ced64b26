"""What one node does. A world has millions of states and a node thousands, so every answer is kept.

Two guesses make the world smaller, and both are checked here against every answer that the search uses: that
nodes can swap names, and that a message which a node ignores will always be ignored by it.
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
"""Only so many nodes swap names, the last ones: every state is looked at under each of their orders."""
ASKED_TWICE = 50
"""How many of the first questions are repeated, to notice a model that is not deterministic."""

Renaming = Mapping[Node, Node]


class Asymmetric(Exception):
    """Nodes cannot swap names after all."""


class Heeded(Exception):
    """A node reacts to a message that it has ignored before. The words are the kind of that message."""


@dataclass(eq=False, slots=True)
class Stimulus:
    """Something that can happen to a node. Equal ones are one object."""

    number: int
    node: Node
    method: str
    """Of the model."""
    arguments: tuple[Any, ...]
    images: tuple[Stimulus, ...] = ()


class Standing(NamedTuple):
    """A node's state, and that of its clients."""

    node: Node
    state: Any
    waiting: frozenset[Operation] = frozenset()
    latest: int = 0
    """The last operation asked here. Without it a node that has finished one could look as it did before, and
    so seem to have a use for the late answers."""


@dataclass(eq=False, slots=True)
class Local:
    """A standing, and what has been found out about it. Equal ones are one object."""

    number: int
    standing: Standing
    images: tuple[Local, ...] = ()
    reactions: dict[Stimulus, Reaction | None] = field(default_factory=dict)
    successors: dict[Local, None] = field(default_factory=dict)
    forgotten: dict[Stimulus, None] = field(default_factory=dict)
    """Messages that were dropped in this state or on a way to it."""
    bits: dict[tuple[Stimulus, int], int] = field(default_factory=dict)
    """Numbers for the messages, and their copies, that were ever on their way to it."""


class Reaction(NamedTuple):
    """What a node makes of a stimulus."""

    after: Local
    sent: tuple[Stimulus, ...] = ()
    facts: tuple[Hashable, ...] = ()
    flaw: str = ""


def renamed(value: Any, names: Renaming) -> Any:
    """A value with other names for the nodes in it."""
    kind = type(value)
    if kind is Node:
        return names.get(value, value)
    if isinstance(value, tuple):
        return tuple.__new__(kind, [renamed(each, names) for each in value])
    return frozenset([renamed(each, names) for each in value]) if kind is frozenset else value


def typed(value: Any) -> Any:
    """A key for a value. To Python `Prepare(1)` equals `Accepted(1)`, if both are named tuples."""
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
    """An object that is hashed by its address stays equal to itself, so a step that changes it looks idle."""
    try:
        value.__hash__()
    except TypeError:
        return True
    hashing: object = type(value).__hash__
    by_address = hashing is object.__hash__
    return by_address and not callable(value) and (hasattr(value, "__dict__") or hasattr(value, "__slots__"))


def flaw_of(error: Exception) -> str:
    """The words for what a model has raised."""
    if isinstance(error, Unexplorable | MemoryError):
        raise error
    if isinstance(error, Violation) and str(error):
        return str(error)
    place = traceback.extract_tb(error.__traceback__)[-1]
    file = place.filename.rpartition("/")[2]
    return f"{type(error).__name__} in {file}, line {place.lineno}: {str(error) or place.line}"


class Reactions:
    """A model's answers."""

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
        """Those that leave the first states as they are: a group, which begins with the identity."""

    def _start(self, turn: Turn) -> Reaction:
        try:
            state = self.model.start(turn)
        except Exception as error:
            raise Unexplorable(f"{turn.node} failed to start: {flaw_of(error)}") from error
        return self._reaction(turn, Standing(turn.node, state))

    def _local(self, standing: Standing) -> Local:
        return self.locals.setdefault(typed(standing), Local(len(self.locals), standing))

    def stimulus(self, node: Node, method: str, *arguments: Any) -> Stimulus:
        """The one object for this."""
        key = (node, method, typed(arguments))
        return self.stimuli.setdefault(key, Stimulus(len(self.stimuli), node, method, arguments))

    def local_images(self, local: Local) -> tuple[Local, ...]:
        """What each renaming makes of it."""
        if not local.images:
            others = (self._local(renamed(local.standing, names)) for names in self.renamings[1:])
            local.images = (local, *others)
        return local.images

    def images(self, stimulus: Stimulus) -> tuple[Stimulus, ...]:
        """What each renaming makes of it."""
        if not stimulus.images:
            parts = (stimulus.node, stimulus.method, *stimulus.arguments)
            stimulus.images = tuple(self.stimulus(*renamed(parts, names)) for names in self.renamings)
        return stimulus.images

    def timers(self, local: Local) -> list[str]:
        """The time-outs that could come. Raises `Asymmetric`."""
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
        """What the node does; None for nothing. Raises `Asymmetric` where another node would do otherwise."""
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
        except Exception as error:  # noqa: BLE001 - the run that leads here is what its author needs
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
                    continue  # No client waits for this here.
                waiting ^= {fact.operation}
            facts.append(fact)
        sent = tuple(self.stimulus(target, RECEIVE, turn.node, message) for target, message in turn.sent)
        return Reaction(self._local(standing._replace(waiting=waiting)), sent, tuple(facts))

    def follow(self, local: Local, after: Local) -> None:
        """The search takes a node from one state to another. Raises `Heeded`."""
        if after not in local.successors:
            local.successors[after] = None
            for message in list(local.forgotten):
                self.forget(after, message)

    def forget(self, local: Local, message: Stimulus) -> None:
        """The search drops a message, so every later state must ignore it. Raises `Heeded`."""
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
        """No message was dropped, and no step taken; the answers are still good."""
        for local in self.locals.values():
            local.successors, local.forgotten = {}, {}
