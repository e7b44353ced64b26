"""Linearizability: a total order of the operations that respects real time and is legal for the data type.

Maurice Herlihy and Jeannette Wing, "Linearizability: A Correctness Condition for Concurrent Objects", TOPLAS
1990. Objects are checked independently (locality, section 3.1).
"""

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from comity.checkers.datatypes import DataType
from comity.checkers.history import History, Operation, Outcome
from comity.checkers.linearizability.core import minimize_witness
from comity.checkers.linearizability.decision import DecideEach, KeyResult, decide, decide_all, decide_each
from comity.checkers.linearizability.explain import Reason, explanation
from comity.checkers.linearizability.problem import Problem, prefix_of, problem_of
from comity.checkers.linearizability.rules import decide_by_rules
from comity.checkers.linearizability.search import SearchResult, StopReason, search
from comity.checkers.linearizability.zones import failing_prefix_length, has_order, order_of
from comity.checkers.verdict import Limits, Report, Status, Verdict

MODEL = "linearizable"
MAX_EXPLAINED_VIOLATIONS = 3
"""Number of violated keys that get a minimal failing prefix and an explanation. The rest are only listed."""
PREFIX_STATES = 100_000
"""The limit on cached search states for finding the shortest failing prefix, on top of the states that the
original check used.
"""
EXPLANATION_STATES = 100_000
"""The limit on cached search states for the search that explains a violation."""
NO_LOOKAHEAD_STATES = 2_000
"""The limit on cached search states for explaining a violation without lookahead pruning. Such a search
pinpoints the first illegal response.
"""
LARGE_WITNESS_OPERATIONS = 2_000
"""The number of operations in a failing prefix above which a register violation is explained with the zone
algorithm (see `zones`) instead of a search.
"""
PROBE_STATES = 10_000
"""The limit on cached search states for checking one prefix or subset of a history that a type-specific
algorithm decided.
"""
_NO_HINTS: Mapping[int, Any] = {}

__all__ = [
    "MAX_EXPLAINED_VIOLATIONS",
    "MODEL",
    "brief_violation",
    "check",
    "explain_violation",
    "split_by_object",
    "statistics_of",
    "unknown_verdict",
]


def split_by_object(data_type: DataType, history: History) -> dict[Hashable, list[Operation]]:
    """Group the operations that can affect the verdict (`DataType.counts`) by object, in invocation order."""
    objects: dict[Hashable, list[Operation]] = {}
    for operation in history.operations:
        key = data_type.split(operation)
        held = objects.get(key)
        if held is None:
            held = objects[key] = []
        if data_type.counts(operation):
            held.append(operation)
        else:
            # Validate irrelevant operations too: this raises if the type does not support them.
            data_type.action(operation)
    return objects


def check(
    history: History, data_type: DataType, limits: Limits, decide_some: DecideEach = decide_each
) -> Report:
    """Check a history for linearizability. Raises `UnsuitableHistory` if it does not fit the data type."""
    began_ns = limits.clock_ns()
    deadline_ns = None if limits.time_ns is None else began_ns + limits.time_ns
    objects = split_by_object(data_type, history)
    answers = decide_all(data_type, objects, limits, decide_some)
    violated = [key for key, answer in answers.items() if answer.linearizable is False]
    violations = [
        explain_violation(data_type, key, objects[key], answers[key], limits, deadline_ns)
        if number < MAX_EXPLAINED_VIOLATIONS
        else brief_violation(data_type, key, len(objects[key]))
        for number, key in enumerate(violated)
    ]
    unknown = [
        unknown_verdict(data_type, key, objects[key], answer.search_result, bool(violated))
        for key, answer in answers.items()
        if answer.linearizable is None and answer.search_result is not None
    ]
    return Report(
        status=Status.VIOLATION if violated else Status.UNKNOWN if unknown else Status.VALID,
        model=MODEL,
        data_type=data_type.name,
        operations=len(history),
        keys=len(objects),
        verdicts=(*violations, *unknown),
        established=_summary(len(objects), len(violated), len(unknown)),
        seconds=(limits.clock_ns() - began_ns) / 1e9,
        statistics=statistics_of(answers.values()),
    )


def statistics_of(answers: Iterable[KeyResult]) -> dict[str, int]:
    """Sum the search statistics of the given per-key results."""
    statistics = {"nodes": 0, "states": 0, "by_zones": 0, "by_rules": 0, "by_search": 0}
    for answer in answers:
        statistics[f"by_{answer.method}"] += 1
        if answer.search_result is not None:
            statistics["nodes"] += answer.search_result.nodes
            statistics["states"] += answer.search_result.states
    return statistics


def explain_violation(
    data_type: DataType,
    key: Any,
    operations: Sequence[Operation],
    answer: KeyResult,
    limits: Limits,
    deadline_ns: int | None,
) -> Verdict:
    """Build the verdict for a non-linearizable key: find its shortest failing prefix and explain it.

    Linearizability is prefix-closed and can only break at a completion, so the boundary is found by bisection
    over completions. After a search, galloping comes first, because the boundary is usually at or just after
    the event where the search got stuck. For types that decompose by value, the witness is then reduced to a
    few operations that fail on their own. If the budget runs out, a longer prefix is reported.
    """
    count = len(operations)
    reached = 0 if answer.search_result is None else answer.search_result.furthest_event
    by_rules = answer.method == "rules"
    if answer.failing_operations is not None:
        operations = answer.failing_operations
    left = PREFIX_STATES + (0 if answer.search_result is None else answer.search_result.states)
    hints = {o.index: o.result for o in operations if o.outcome is Outcome.OK} if by_rules else _NO_HINTS

    def has_one(some: Sequence[Operation], hints: Mapping[int, Any] = _NO_HINTS) -> bool | None:
        """Return whether the operations `some` have a linearization, or None if a limit was reached."""
        nonlocal left
        if by_rules:
            fits = decide_by_rules(problem_of(data_type, some, bare=True), hints)
            if fits is not None:
                return fits
        budget = min(limits.states, left, PROBE_STATES if by_rules else left)
        tried = decide(
            problem_of(data_type, some), msgspec.structs.replace(limits, states=budget), deadline_ns, hints
        )
        left -= 0 if tried.search_result is None else tried.search_result.states
        return tried.linearizable

    ends = [o.completed + 1 for o in operations if o.outcome is not Outcome.INFO and o.completed is not None]
    ends = sorted(end for end in ends if end > reached)
    whole_problem = None
    if answer.method == "zones":
        whole_problem = answer.problem or problem_of(data_type, operations)
    probes = 0
    smallest = True

    def fails(place: int) -> bool:
        """Return True if the prefix of `ends[place]` events is shown not to be linearizable."""
        nonlocal probes, smallest
        if deadline_ns is not None and limits.clock_ns() >= deadline_ns:
            smallest = False
            return False
        probes += 1
        if whole_problem is not None:
            return has_order(whole_problem, ends[place]) is False
        known = prefix_of(data_type, operations, ends[place])
        fits = has_one(known, hints)
        if fits is None:
            smallest = False
        return fits is False

    low, high, step = 0, len(ends) - 1, 1
    if whole_problem is not None:
        # The boundary is usually right where the zone conflict becomes complete.
        high = bisect_left(ends, failing_prefix_length(whole_problem))
        while low < high and fails(max(low, high - step)):
            high = max(low, high - step)
            step *= 2
        low, step = max(low, high - step + 1), len(ends)
    while not by_rules and low < high and low + step - 1 < high:
        probe = low + step - 1
        if fails(probe):
            high = probe
            break
        low, step = probe + 1, step * 2
    while low < high:
        middle = (low + high) // 2
        if fails(middle):
            high = middle
        else:
            low = middle + 1
    witness = prefix_of(data_type, operations, ends[high])
    core = witness
    if by_rules or answer.failing_operations is not None:

        def fails_alone(some: Sequence[Operation]) -> bool:
            late = deadline_ns is not None and limits.clock_ns() >= deadline_ns
            return not late and has_one(some) is False

        few = minimize_witness(data_type, operations if by_rules else witness, witness, fails_alone)
        core = few if len(few) < len(witness) else witness
    if whole_problem is not None and len(witness) > LARGE_WITNESS_OPERATIONS:
        found, reason, stuck = _explain_by_zones(whole_problem, ends[high] - 1)
    else:
        found, reason = _longest_order(problem_of(data_type, core), limits, deadline_ns)
        stuck = _next_candidates(core, found.order)
    if reason is Reason.IMPOSSIBLE_RESULT and found.impossible_operation is not None:
        stuck = [found.impossible_operation]
    elif reason is Reason.LIMIT:
        stuck = []
    text = explanation(data_type, key, witness, core, found.order, stuck, smallest, reason)
    if core is witness:  # Only operations still pending at the end of the prefix differ from the originals.
        whole = {operation.index: operation for operation in witness if operation.outcome is Outcome.INFO}
    else:
        whole = {operation.index: operation for operation in operations}
    return Verdict(
        status=Status.VIOLATION,
        model=MODEL,
        data_type=data_type.name,
        key=key,
        operations=count,
        explanation=text,
        witness=tuple(whole.get(operation.index, operation) for operation in core),
        smallest=smallest,
        linearization=tuple(whole.get(operation.index, operation) for operation in found.order),
        stuck=tuple(whole.get(operation.index, operation) for operation in stuck),
        statistics={**_statistics(found, answer.method), "probes": probes},
    )


def _explain_by_zones(problem: Problem, event: int) -> tuple[SearchResult, Reason, list[Operation]]:
    """Explain a register violation at `event`: return a linearization of the earlier events, the reason, and
    the operation that completed at `event`.
    """
    last = next(o for o in problem.required if o.completed == event)
    written = {
        action.view.value
        for operation, action in zip(
            (*problem.required, *problem.optional), (*problem.actions, *problem.optional_actions), strict=True
        )
        if action.view is not None and action.view.writes and operation.invoked < event
    }
    view = problem.data_type.action(last).view
    if view is not None and not view.writes and view.value not in written and view.value != problem.initial:
        return SearchResult(StopReason.NONE, event, 0, 0, (), last), Reason.IMPOSSIBLE_RESULT, [last]
    del written  # Free it now: it is as large as the history.
    return SearchResult(StopReason.NONE, event, 0, 0, tuple(order_of(problem, event))), Reason.STUCK, [last]


def _longest_order(problem: Problem, limits: Limits, deadline_ns: int | None) -> tuple[SearchResult, Reason]:
    """Search a non-linearizable problem, within a small budget, for its longest valid partial order."""
    for ahead, reason, states in (
        (False, Reason.STUCK, min(EXPLANATION_STATES, NO_LOOKAHEAD_STATES)),
        (True, Reason.LOST, EXPLANATION_STATES),
    ):
        modest = msgspec.structs.replace(limits, states=min(limits.states, states))
        found = search(problem, modest, deadline_ns, ahead=ahead)
        if found.impossible_operation is not None:
            return found, Reason.IMPOSSIBLE_RESULT
        if found.stop_reason is StopReason.NONE:
            # Search again, now recording the orders that get this far.
            return search(
                problem, modest, deadline_ns, furthest_from=found.furthest_event, ahead=ahead
            ), reason
    return found, Reason.LIMIT


def _next_candidates(witness: Sequence[Operation], order: Sequence[Operation]) -> list[Operation]:
    """Return the completed operations that real time allows to come next after `order`, earliest completion
    first.
    """
    placed = {operation.index for operation in order}
    open_ones = [o for o in witness if o.index not in placed and o.outcome is not Outcome.INFO]
    open_ones.sort(key=lambda o: -1 if o.completed is None else o.completed)
    if not open_ones:
        return []
    horizon = open_ones[0].completed
    return [o for o in open_ones if horizon is None or o.invoked < horizon]


def unknown_verdict(
    data_type: DataType, key: Any, operations: Sequence[Operation], found: SearchResult, violated: bool
) -> Verdict:
    """Build the verdict for an undecided key. `violated` means that another key is not linearizable; that is
    then given as the reason for stopping at the limit on cached states.
    """
    completed = [o.completed for o in operations if o.outcome is not Outcome.INFO and o.completed is not None]
    reached = sum(end < found.furthest_event for end in completed)
    where = "the history" if key is None else f"key {key!r}"
    why = f"the {found.stop_reason.value} was reached after {found.states} cached states"
    if violated and found.stop_reason is StopReason.STATES:
        why = "the search stopped because another key is not linearizable"
    return Verdict(
        status=Status.UNKNOWN,
        model=MODEL,
        data_type=data_type.name,
        key=key,
        operations=len(operations),
        explanation=(
            f"{where}: {why}; the first {reached} of {len(completed)} completed operations are "
            "linearizable, and the rest are undecided."
        ),
        statistics={**_statistics(found, "search"), "limit": found.stop_reason.value, "established": reached},
    )


def brief_violation(data_type: DataType, key: Any, operations: int) -> Verdict:
    """Build the verdict for a non-linearizable key without a witness or a detailed explanation."""
    return Verdict(
        status=Status.VIOLATION,
        model=MODEL,
        data_type=data_type.name,
        key=key,
        operations=operations,
        explanation=f"key {key!r} is not linearizable as a {data_type.name} either.",
        smallest=False,
    )


def _statistics(found: SearchResult | None, method: str) -> dict[str, int | str]:
    if found is None:
        return {"method": method}
    return {"method": method, "nodes": found.nodes, "states": found.states}


def _summary(objects: int, violations: int, unknown: int) -> str:
    valid = objects - violations - unknown
    if valid == objects:
        return f"all {objects} keys are linearizable" if objects != 1 else "the only key is linearizable"
    parts = [f"{valid} of {objects} keys are linearizable"]
    if violations:
        parts.append(f"{violations} are not")
    if unknown:
        parts.append(f"{unknown} are undecided" if violations else f"{unknown} reached a limit")
    return ", ".join(parts)
