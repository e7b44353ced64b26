"""Global states and the transitions between them.

A global state is one `Component` per node plus one `SharedState`. A step changes its own node's component,
adds messages to others, and may change the shared state. Steps of different nodes commute unless both change
it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from comity.explorer.checker import ANSWERED, Call, Operation
from comity.explorer.model import Bounds, Model
from comity.explorer.reactions import (
    CRASH,
    REQUEST,
    SYNC,
    TIMEOUT,
    Asymmetric,
    Local,
    Reaction,
    Reactions,
    Stimulus,
    flaw_of,
    renamed,
    typed,
)

NUMBER_BITS = 32
COSTS = OPERATIONS, CRASHES, TIMEOUTS, DUPLICATES = "operations", "crashes", "timeouts", "duplicates"

Offer = tuple[str, int]
"""A class of enabled steps: the bound that they consume ("" for none), and the next operation's
number or 0.
"""


@dataclass(eq=False, slots=True)
class Step:
    """A transition: one event delivered to a node in a given local state, with the node's reaction."""

    place: int
    """The node's 0-based index."""
    stimulus: Stimulus
    reaction: Reaction
    cost: str
    """The name of the bound that the step consumes one unit of, or ""."""
    entry: int
    """The ID of the step's effect on the shared state; 0 for no effect."""


@dataclass(eq=False, slots=True)
class Seat:
    """One node's part of a global state: its local state and the messages in flight to it."""

    local: Local
    inbox: tuple[Stimulus, ...]
    keys: tuple[int, ...]
    """For each node permutation, the local state's ID shifted into the bit field of its node."""
    masks: tuple[int, ...]
    """For each node permutation, the bit set of in-flight messages."""
    steps: dict[Offer, list[Step]] = field(default_factory=dict)
    after: dict[Step | Stimulus, Seat] = field(default_factory=dict)
    """Cached successors, after one of the node's own steps or after a message is sent to it."""


@dataclass(eq=False, slots=True)
class Ledger:
    """The part of a global state that belongs to no node: the monitor state and the remaining bounds."""

    observed: Any
    left: Bounds
    keys: tuple[int, ...]
    offers: list[Offer]
    flaw: str
    after: dict[int, Ledger] = field(default_factory=dict)


class Space:
    """Builds and interns components, shared states and steps. Its methods raise `Asymmetric` and
    `NotIgnorable`.
    """

    def __init__(self, reactions: Reactions, bounds: Bounds, forgettable: Callable[[str], bool]) -> None:
        self.reactions, self.model, self.bounds = reactions, reactions.model, bounds
        self.forgettable = forgettable
        """Returns True for message kinds that may be dropped once their recipient ignores them."""
        self.seats: dict[Hashable, Seat] = {}
        self.ledgers: dict[Hashable, Ledger] = {}
        self.known_steps: dict[Hashable, Step] = {}
        self.numbers: dict[Hashable, int] = {typed(("", ())): 0}
        self.checks = type(self.model).check is not Model.check
        self.judged = self.checks
        """True once any property has been checked non-vacuously."""

    def first(self) -> tuple[list[Seat], Ledger]:
        """Return the initial global state, after all nodes have started."""
        starts = self.reactions.first
        sent = [message for each in starts for message in each.sent]
        seats = [
            self._seat(each.after, [message for message in sent if message.node == each.after.standing.node])
            for each in starts
        ]
        facts = tuple(fact for each in starts for fact in each.facts)
        return seats, self._ledger(self.model.observed, facts, self.bounds)

    def steps(self, seats: Sequence[Seat], ledger: Ledger) -> list[Step]:
        """Return the steps enabled in a global state."""
        found: list[Step] = []
        for offer in ledger.offers:
            if offer[1] and sum(len(seat.local.standing.waiting) for seat in seats) >= self.bounds.clients:
                continue
            for seat in seats:
                if offer not in seat.steps:
                    seat.steps[offer] = self._offered(seat, *offer)
                found += seat.steps[offer]
        return found

    def take(self, before: list[Seat], ledger: Ledger, step: Step) -> tuple[list[Seat], Ledger]:
        """Return the global state after `step`."""
        seats, seat = before[:], before[step.place]
        if step not in seat.after:
            self.reactions.follow(seat.local, step.reaction.after)
            inbox = list(seat.inbox)
            if step.cost != DUPLICATES and step.stimulus in inbox:
                inbox.remove(step.stimulus)
            seat.after[step] = self._seat(step.reaction.after, inbox)
        seats[step.place] = seat.after[step]
        for message in step.reaction.sent:
            place = message.node.number - 1
            seat = seats[place]
            if message not in seat.after:
                seat.after[message] = self._seat(seat.local, (*seat.inbox, message))
            seats[place] = seat.after[message]
        if not step.entry:
            return seats, ledger
        if step.entry not in ledger.after:
            left = Bounds(*(count - (name == step.cost) for name, count in ledger.left._asdict().items()))
            ledger.after[step.entry] = self._ledger(ledger.observed, step.reaction.facts, left)
        return seats, ledger.after[step.entry]

    def flaw(self, seats: Sequence[Seat]) -> str:
        """Run `Model.check` on a global state, and return the violation message or ""."""
        for place in range(len(self.reactions.renamings) if self.checks else 0):
            standings = sorted(seat.local.images[place].standing for seat in seats)
            try:
                self.model.check({each.node: each.state for each in standings})
            except Exception as error:
                if place:
                    raise Asymmetric from error
                return flaw_of(error)
        return ""

    def _offered(self, seat: Seat, cost: str, number: int) -> list[Step]:
        local, node, make = seat.local, seat.local.standing.node, self.reactions.stimulus
        if cost == OPERATIONS:
            stimuli = [make(node, REQUEST, Operation(kind, number)) for kind in self.model.requests]
        elif cost == TIMEOUTS:
            stimuli = [make(node, TIMEOUT, timer) for timer in self.reactions.timers(local)]
        elif cost == CRASHES:
            stimuli = [make(node, CRASH)]
        else:
            stimuli = [*([] if cost else [make(node, SYNC)]), *dict.fromkeys(seat.inbox)]
        steps = []
        for stimulus in stimuli:
            if reaction := self.reactions.to(local, stimulus):
                if (key := (local, stimulus, cost)) not in self.known_steps:
                    entry = self._number((cost, reaction.facts))
                    self.known_steps[key] = Step(node.number - 1, stimulus, reaction, cost, entry)
                steps.append(self.known_steps[key])
        return steps

    def _number(self, value: Hashable) -> int:
        return self.numbers.setdefault(typed(value), len(self.numbers))

    def _seat(self, local: Local, messages: Iterable[Stimulus]) -> Seat:
        reactions, kept = self.reactions, []
        for message in messages:
            if self.forgettable(self.model.kind(message.arguments[1])) and not reactions.to(local, message):
                reactions.forget(local, message)
            else:
                kept.append(message)
        inbox = tuple(sorted(kept, key=attrgetter("number")))
        if (local, inbox) not in self.seats:
            keys, masks = [], []
            copies = [(reactions.images(each), at - inbox.index(each)) for at, each in enumerate(inbox)]
            for place, image in enumerate(reactions.local_images(local)):
                node = image.standing.node.number
                bits = [image.bits.setdefault((each[place], copy), len(image.bits)) for each, copy in copies]
                keys.append(image.number << NUMBER_BITS * node)
                masks.append(sum([1 << bit * self.bounds.nodes + node for bit in bits]))
            self.seats[local, inbox] = Seat(local, inbox, tuple(keys), tuple(masks))
        return self.seats[local, inbox]

    def _observe(self, observed: Any, facts: Iterable[Hashable]) -> tuple[Any, str]:
        try:
            for fact in facts:
                observed = self.model.observe(observed, fact)
                self.judged |= not isinstance(fact, Call) or fact.stage == ANSWERED
        # Any exception is a violation; its trace is what the author needs.
        except Exception as error:  # noqa: BLE001
            return None, flaw_of(error)
        return observed, ""

    def _ledger(self, before: Any, facts: tuple[Hashable, ...], left: Bounds) -> Ledger:
        observed, flaw = self._observe(before, facts)
        if flaw:
            return Ledger(None, left, (), [], flaw)
        keys = [self._number((observed, left))]
        for names in self.reactions.renamings[1:]:
            image = renamed(observed, names)
            if self._observe(*renamed((before, facts), names)) != (image, ""):
                raise Asymmetric
            keys.append(self._number((image, left)))
        number = self.bounds.operations - left.operations + 1
        offers = [(cost, number if cost == OPERATIONS else 0) for cost in COSTS if getattr(left, cost)]
        return self.ledgers.setdefault(keys[0], Ledger(observed, left, tuple(keys), [("", 0), *offers], ""))
