"""Decides whether each key is linearizable with the cheapest applicable algorithm. Keys that need a search
are retried in rounds with growing limits on cached states.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from comity.checkers.datatypes import DataType
from comity.checkers.history import Operation
from comity.checkers.linearizability.problem import NEVER, Problem, problem_of
from comity.checkers.linearizability.rules import decide_by_rules, split_set_by_element
from comity.checkers.linearizability.search import SearchResult, StopReason, search
from comity.checkers.linearizability.zones import has_order
from comity.checkers.verdict import Limits

FIRST_ROUND_STATES = 2_000
"""The limit on cached search states per key in the first round."""
ROUND_GROWTH_FACTOR = 8
"""The factor by which the limit on cached search states grows in each round."""
STATES_AFTER_VIOLATION = 100
"""The limit on cached search states per key once another key is known not to be linearizable. Many keys need
no more.
"""
_NO_HINTS: Mapping[int, Any] = {}


class KeyResult(NamedTuple):
    """Whether one key is linearizable (None if a limit was reached), and which algorithm decided it."""

    linearizable: bool | None
    method: str
    """The algorithm: "zones" (registers), "rules" (other type-specific algorithms) or "search"."""
    search_result: SearchResult | None = None
    """The search result, if the search ran."""
    failing_operations: Sequence[Operation] | None = None
    """The failing subset of the operations, if the key was decomposed into independent parts."""
    problem: Problem | None = None
    """The preprocessed history, set only for the first non-linearizable key and kept for its explanation."""

    @property
    def hit_state_limit(self) -> bool:
        """Return True if the search hit the state limit, so that a larger budget might decide the key."""
        return (
            self.linearizable is None
            and self.search_result is not None
            and self.search_result.stop_reason is StopReason.STATES
        )


Objects = Mapping[Hashable, Sequence[Operation]]
"""The operations on each key, in invocation order."""

DecideEach = Callable[[DataType, Objects, Limits], Mapping[Hashable, KeyResult]]
"""Decides every key within the limits: `decide_each` or a parallel equivalent."""


def decide(
    problem: Problem, limits: Limits, deadline_ns: int | None, hints: Mapping[int, Any] = _NO_HINTS
) -> KeyResult:
    """Decide whether one key is linearizable.

    `hints` maps the indices of indeterminate operations to the results that they return later in the history.
    """
    fits = has_order(problem)
    if fits is not None:
        return KeyResult(fits, "zones")
    fits = decide_by_rules(problem, hints)
    if fits is not None:
        return KeyResult(fits, "rules")
    parts = split_set_by_element(problem)
    if parts:
        return _decide_parts(problem.data_type, parts, limits, deadline_ns)
    found = search(problem, limits, deadline_ns)
    if found.stop_reason is StopReason.FOUND:
        return KeyResult(True, "search", found)
    return KeyResult(False if found.stop_reason is StopReason.NONE else None, "search", found)


def _decide_parts(
    data_type: DataType, parts: Sequence[Sequence[Operation]], limits: Limits, deadline_ns: int | None
) -> KeyResult:
    """Decide independent sub-histories of one key, which is linearizable only if all of them are."""
    nodes = states = 0
    open_: SearchResult | None = None
    for part in parts:
        answer = decide(problem_of(data_type, part), limits, deadline_ns)
        if answer.linearizable is False:
            return answer._replace(failing_operations=part)
        found = answer.search_result
        if found is not None:
            nodes += found.nodes
            states += found.states
            if answer.linearizable is None and (open_ is None or found.furthest_event < open_.furthest_event):
                open_ = found
    if open_ is not None:
        return KeyResult(None, "search", msgspec.structs.replace(open_, nodes=nodes, states=states))
    return KeyResult(True, "search", SearchResult(StopReason.FOUND, NEVER, nodes, states))


def decide_each(data_type: DataType, objects: Objects, limits: Limits) -> dict[Hashable, KeyResult]:
    """Decide for each key in turn whether it is linearizable. After the first violation, each remaining
    search may cache at most `STATES_AFTER_VIOLATION` states.
    """
    deadline_ns = None if limits.time_ns is None else limits.clock_ns() + limits.time_ns
    answers: dict[Hashable, KeyResult] = {}
    violated = False
    for key, operations in objects.items():
        problem = problem_of(data_type, operations)
        answers[key] = decide(problem, limits, deadline_ns)
        if answers[key].linearizable is False and not violated:
            violated = True
            limits = msgspec.structs.replace(limits, states=min(limits.states, STATES_AFTER_VIOLATION))
            answers[key] = answers[key]._replace(problem=problem)
        del problem  # Free it now: it is as large as the key's history.
    return answers


def decide_all(
    data_type: DataType, objects: Objects, limits: Limits, each: DecideEach = decide_each
) -> dict[Hashable, KeyResult]:
    """Decide whether each key is linearizable, smallest first and under one time limit, in rounds with
    growing limits on cached search states.

    A hard key therefore cannot starve the others. Stops after the first round that finds a violation.
    """
    began_ns = limits.clock_ns()
    answers: dict[Hashable, KeyResult] = {}
    waiting = sorted(objects, key=lambda key: len(objects[key]))
    for states in state_budgets(limits.states):
        share = msgspec.structs.replace(limits, states=states)
        if limits.time_ns is not None:
            left_ns = limits.time_ns - (limits.clock_ns() - began_ns)
            share = msgspec.structs.replace(share, time_ns=max(left_ns, 0))
        answers.update(each(data_type, {key: objects[key] for key in waiting}, share))
        waiting = [key for key in waiting if answers[key].hit_state_limit]
        if not waiting or any(answer.linearizable is False for answer in answers.values()):
            break
    return answers


def state_budgets(states: int) -> Iterator[int]:
    """Yield each round's limit on cached search states per key, ending with `states`."""
    share = FIRST_ROUND_STATES
    while share < states:
        yield share
        share *= ROUND_GROWTH_FACTOR
    yield states
