"""Whether there is an order: of one key by the cheapest means there are, of many keys in shared time."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from comity.checkers.datatypes import DataType
from comity.checkers.history import Operation
from comity.checkers.linearizability.problem import NEVER, Problem, problem_of
from comity.checkers.linearizability.rules import parts_of, rules_say
from comity.checkers.linearizability.search import Ending, Found, search
from comity.checkers.linearizability.zones import has_order
from comity.checkers.verdict import Limits

FIRST_STATES = 2_000
"""How many states each key is worth before every other one has been looked at."""
MORE_STATES = 8
"""How many times as many it is worth in every further round."""
LAST_STATES = 100
"""How many it is worth once another one has no order: many a key needs no more."""
_NOTHING: Mapping[int, Any] = {}


class Answer(NamedTuple):
    """Whether there is an order (None: a limit was reached), and how that was found out."""

    fits: bool | None
    method: str
    found: Found | None = None
    """What the search said, if it was asked."""
    part: Sequence[Operation] | None = None
    """Where only a part of the operations was looked at, those, which have no order by themselves."""
    problem: Problem | None = None
    """Of the first key without an order, to explain it."""

    @property
    def wants_more(self) -> bool:
        """Whether more states might decide it."""
        return self.fits is None and self.found is not None and self.found.ending is Ending.STATES


Objects = Mapping[Hashable, Sequence[Operation]]
"""The operations on each key, by invocation."""

DecideEach = Callable[[DataType, Objects, Limits], Mapping[Hashable, Answer]]
"""An answer for every key, within these limits: `decide_each`, or the same by several processes."""


def decide(
    problem: Problem, limits: Limits, deadline_ns: int | None, told: Mapping[int, Any] = _NOTHING
) -> Answer:
    """Decide one key. told: what operations of unknown outcome are known to return in the end, by index."""
    fits = has_order(problem)
    if fits is not None:
        return Answer(fits, "zones")
    fits = rules_say(problem, told)
    if fits is not None:
        return Answer(fits, "rules")
    parts = parts_of(problem)
    if parts:
        return _decide_parts(problem.data_type, parts, limits, deadline_ns)
    found = search(problem, limits, deadline_ns)
    if found.ending is Ending.FOUND:
        return Answer(True, "search", found)
    return Answer(False if found.ending is Ending.NONE else None, "search", found)


def _decide_parts(
    data_type: DataType, parts: Sequence[Sequence[Operation]], limits: Limits, deadline_ns: int | None
) -> Answer:
    nodes = states = 0
    open_: Found | None = None
    for part in parts:
        answer = decide(problem_of(data_type, part), limits, deadline_ns)
        if answer.fits is False:
            return answer._replace(part=part)
        found = answer.found
        if found is not None:
            nodes += found.nodes
            states += found.states
            if answer.fits is None and (open_ is None or found.reached < open_.reached):
                open_ = found
    if open_ is not None:
        return Answer(None, "search", msgspec.structs.replace(open_, nodes=nodes, states=states))
    return Answer(True, "search", Found(Ending.FOUND, NEVER, nodes, states))


def decide_each(data_type: DataType, objects: Objects, limits: Limits) -> dict[Hashable, Answer]:
    """Decide one key after the other. Once one has no order, the others are worth next to nothing."""
    deadline_ns = None if limits.time_ns is None else limits.clock_ns() + limits.time_ns
    answers: dict[Hashable, Answer] = {}
    violated = False
    for key, operations in objects.items():
        problem = problem_of(data_type, operations)
        answers[key] = decide(problem, limits, deadline_ns)
        if answers[key].fits is False and not violated:
            violated = True
            limits = msgspec.structs.replace(limits, states=min(limits.states, LAST_STATES))
            answers[key] = answers[key]._replace(problem=problem)
        del problem  # as large as the history it is about
    return answers


def decide_all(
    data_type: DataType, objects: Objects, limits: Limits, each: DecideEach = decide_each
) -> dict[Hashable, Answer]:
    """Decide keys that share the time: those with the fewest operations first, and one that is hard only
    when all others have had their turn. The first round in which one has no order is the last."""
    began_ns = limits.clock_ns()
    answers: dict[Hashable, Answer] = {}
    waiting = sorted(objects, key=lambda key: len(objects[key]))
    for states in rounds(limits.states):
        share = msgspec.structs.replace(limits, states=states)
        if limits.time_ns is not None:
            left_ns = limits.time_ns - (limits.clock_ns() - began_ns)
            share = msgspec.structs.replace(share, time_ns=max(left_ns, 0))
        answers.update(each(data_type, {key: objects[key] for key in waiting}, share))
        waiting = [key for key in waiting if answers[key].wants_more]
        if not waiting or any(answer.fits is False for answer in answers.values()):
            break
    return answers


def rounds(states: int) -> Iterator[int]:
    """How many states a key is worth in each round, up to all it may have."""
    share = FIRST_STATES
    while share < states:
        yield share
        share *= MORE_STATES
    yield states
