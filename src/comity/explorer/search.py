"""Breadth first through all states, so the first counterexample is a shortest.

Runs are met in order: the shorter first, and those of one length as in a dictionary. A run is left out only
where an earlier one can do all that it can, step for step. So the earliest counterexample is never left out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from comity.explorer.counterexample import Line, tell
from comity.explorer.model import Bounds, Model
from comity.explorer.reactions import Asymmetric, Heeded, Reactions
from comity.explorer.space import Ledger, Seat, Space, Step

HELD, BROKEN, UNDECIDED, NOTHING_TESTED = "held", "broken", "undecided", "nothing tested"
COMPARED = 256
"""With how many states a new one is compared that differs from them in its messages only."""
WATCHED_EVERY = 64

Trail = tuple["Trail", Step] | None


@dataclass
class Result:
    """What a search has found, or has found so far."""

    verdict: str = UNDECIDED
    cut_by: str = ""
    """Of an undecided search: "depth", "states", or what its watcher said."""
    depth: int = 0
    """No run of so many steps or fewer breaks a promise."""
    states: int = 0
    steps: int = 0
    commuted: int = 0
    """Steps that were not taken, since they were taken in another order."""
    symmetries: int = 1
    """How many states one stands for, at most."""
    violation: str = ""
    counterexample: list[Line] = field(default_factory=list)


class Seen:
    """The states met so far, by the numbers of their parts: no two are mistaken for each other."""

    def __init__(self, compared: int) -> None:
        self.compared = compared
        self.inboxes: dict[int, tuple[int, ...]] = {}
        self.others: set[tuple[int, int]] = set()

    def add(self, seats: Sequence[Seat], ledger: Ledger) -> bool:
        """Whether a state is new: not one that was met, with other names or with fewer messages."""
        if len(ledger.keys) == 1:
            key, mask = ledger.keys[0], 0
            for seat in seats:
                key += seat.keys[0]
                mask += seat.masks[0]
        else:
            keys = map(sum, zip(ledger.keys, *[seat.keys for seat in seats], strict=True))
            masks = map(sum, zip(*[seat.masks for seat in seats], strict=True))
            key, mask = min(zip(keys, masks, strict=True))
        known = self.inboxes.get(key, ())
        for other in known:
            if mask & other == mask:
                return False
        if len(known) < self.compared:
            self.inboxes[key] = (*known, mask)
        elif (key, mask) in self.others:
            return False
        else:
            self.others.add((key, mask))
        return True


def explore(
    model: Model[Any],
    bounds: Bounds | None = None,
    *,
    depth: int | None = None,
    states: int = 10_000_000,
    symmetry: bool = True,
    reduction: bool = True,
    watch: Callable[[Result], str] = lambda _: "",
) -> Result:
    """Search every run of at most `depth` steps, keeping at most `states`. Raises `Unexplorable`.

    watch: is shown the counts often, and ends the search by giving a reason.
    """
    bounds = bounds or model.bounds
    reactions = Reactions(model, bounds.nodes, symmetry)
    heeded: set[str] = set()
    attempts: list[Result] = []
    while True:
        result = Result(states=1, symmetries=len(reactions.renamings))
        attempts.insert(0, result)
        space = Space(reactions, bounds, lambda kind: reduction and kind not in heeded)
        try:
            _search(result, space, depth, states, reduction, watch)
        except Asymmetric:
            reactions = Reactions(model, bounds.nodes, symmetry=False)
        except Heeded as kind:
            heeded.add(str(kind))
            reactions.begin_again()
        else:
            # A guess was right up to the depth at which it failed, so that attempt still counts.
            deepest = max(attempts, key=lambda each: each.depth)
            return replace(deepest, cut_by=result.cut_by) if result.cut_by else result


def _search(
    result: Result,
    space: Space,
    depth: int | None,
    states: int,
    reduction: bool,
    watch: Callable[[Result], str],
) -> None:
    seats, ledger = space.first()
    if flaw := ledger.flaw or space.flaw(seats):
        _broken(result, flaw, None)
        return
    seen = Seen(COMPARED if reduction else 0)
    seen.add(seats, ledger)
    queue: deque[tuple[int, list[Seat], Ledger, list[Step], Trail]] = deque([(0, seats, ledger, [], None)])
    while queue:
        # `tried` is Godefroid's sleep set: steps that an earlier run took, and that commute with all since.
        result.depth, before, ledger_before, tried, trail = queue.popleft()
        if (result.states - len(queue)) % WATCHED_EVERY == 0 and (reason := watch(result)):
            result.cut_by = reason
            return
        for step in space.steps(before, ledger_before):
            if step in tried:
                result.commuted += 1
                continue
            seats, ledger = space.take(before, ledger_before, step)
            result.steps += 1
            flaw = step.reaction.flaw or ledger.flaw
            if flaw or seen.add(seats, ledger):
                if result.depth == depth or result.states >= states:
                    result.cut_by = "depth" if result.depth == depth else "states"
                    return
                result.states += 1
                if flaw := flaw or space.flaw(seats):
                    _broken(result, flaw, (trail, step))
                    return
                asleep = [
                    each for each in tried if each.place != step.place and not (each.entry and step.entry)
                ]
                queue.append((result.depth + 1, seats, ledger, asleep, (trail, step)))
            if reduction:
                tried.append(step)
    result.verdict = HELD if space.judged else NOTHING_TESTED


def _broken(result: Result, flaw: str, trail: Trail) -> None:
    steps = []
    while trail:
        trail, step = trail
        steps.append(step)
    result.verdict, result.violation, result.counterexample = BROKEN, flaw, tell(steps[::-1])
