"""Decides isolation levels when the version order is only partly known: a level holds if some order satisfies
it.

Some levels need no search. Read committed (uncommitted) holds if the certain ww and wr (ww) edges are
acyclic, because any topological order of the transactions also orders the versions. The same goes for read
atomic and monotonic atomic view, after adding the edges that avoid fractured reads. Lists need no search for
serializability: a reader that misses one unordered version misses them all, so any topological order orders
those too.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from comity.checkers.models import TRANSACTIONAL_MODELS, violated_by, weaker_than
from comity.checkers.transactions.facts import HistoryFacts, atomic_read_orders
from comity.checkers.transactions.graph import PROCESS, REAL_TIME, RW, WR, WW, Graph
from comity.checkers.transactions.orders import LimitReached, Step, VersionOrderSearch, with_updaters_only
from comity.checkers.transactions.topology import TopologicalOrder, topological_order
from comity.checkers.transactions.visibility import VisibilitySearch

_WW_WR_EDGES = WW | WR
_ORDER_EDGES = PROCESS | REAL_TIME

SERIAL_EDGE_KINDS = {
    "strict-serializable": _WW_WR_EDGES | RW | _ORDER_EDGES,
    "strong-session-serializable": _WW_WR_EDGES | RW | PROCESS,
    "serializable": _WW_WR_EDGES | RW,
    "repeatable-read": _WW_WR_EDGES | RW,
}
"""Maps each serializability-like model to the edge kinds that must be acyclic."""

SNAPSHOT_EDGE_KINDS = {
    "strong-snapshot-isolation": _WW_WR_EDGES | _ORDER_EDGES,
    "strong-session-snapshot-isolation": _WW_WR_EDGES | PROCESS,
    "snapshot-isolation": _WW_WR_EDGES,
}
"""Maps each snapshot model to the edge kinds that, together with non-adjacent rw edges, must be acyclic."""

MILDEST_ANOMALY = {
    "strict-serializable": "G2-item-realtime",
    "strong-session-serializable": "G2-item-process",
    "serializable": "G2-item",
    "repeatable-read": "G2-item",
    "strong-snapshot-isolation": "G-nonadjacent-realtime",
    "strong-session-snapshot-isolation": "G-nonadjacent-process",
    "snapshot-isolation": "G-nonadjacent",
    "parallel-snapshot-isolation": "G-single",
    "cursor-stability": "lost-update",
    "read-atomic": "fractured-read",
    "monotonic-atomic-view": "vanishing-transaction",
}
"""Maps each model to the mildest anomaly it forbids. If it is violated, every version order has that anomaly
or worse.
"""


class Decision(NamedTuple):
    """The result of searching version orders for a set of models."""

    valid: frozenset[str]
    violated: frozenset[str]
    """The requested models that no version order satisfies."""
    cycles: dict[str, list[Step]]
    """For each directly refuted model, a cycle from one of the version orders."""
    limit: str
    """The limit that left the remaining models undecided, or ""."""


def decide(
    facts: HistoryFacts, graph: Graph, left: frozenset[str], check_deadline: Callable[[], None]
) -> Decision:
    """Decide the models in `left`, which the certain dependencies and findings do not already violate."""
    valid: set[str] = set()
    violated: set[str] = set()
    cycles: dict[str, list[Step]] = {}
    limit = ""
    for model in TRANSACTIONAL_MODELS:
        if model not in left or model in valid or model in violated:
            continue
        try:
            steps = _refutation(model, facts, graph, check_deadline)
        except LimitReached as reached:
            limit = f"limit: {reached}"
            continue
        if steps is None:
            valid |= weaker_than(model) & left
        else:
            cycles[model] = steps
            violated |= violated_by([model, *_repeatable_read_if_violated(model)]) & left
    return Decision(frozenset(valid), frozenset(violated), cycles, limit)


def _repeatable_read_if_violated(model: str) -> list[str]:
    """Return repeatable read if violating `model` violates it too. Without predicate reads, it equals
    serializability.
    """
    return (
        ["repeatable-read"]
        if model in {"serializable", "snapshot-isolation", "parallel-snapshot-isolation"}
        else []
    )


def _refutation(
    model: str, facts: HistoryFacts, graph: Graph, check_deadline: Callable[[], None]
) -> list[Step] | None:
    """Return a cycle that refutes `model`, or None if the model holds."""
    if model in SERIAL_EDGE_KINDS:
        if facts.unordered_versions_unread:
            return None
        return VersionOrderSearch(
            facts, graph, facts.groups(), SERIAL_EDGE_KINDS[model], check_deadline
        ).refutation()
    if model in SNAPSHOT_EDGE_KINDS:
        return VersionOrderSearch(
            facts, graph, facts.groups(), SNAPSHOT_EDGE_KINDS[model], check_deadline, split=True
        ).refutation()
    if model == "parallel-snapshot-isolation":
        return VisibilitySearch(facts, graph, facts.groups(), check_deadline).refutation()
    if model == "cursor-stability":
        return VersionOrderSearch(
            facts, graph, with_updaters_only(facts.groups()), _WW_WR_EDGES, check_deadline
        ).refutation()
    if model in {"read-atomic", "monotonic-atomic-view"}:
        return _fractured_read_cycle(facts, graph, model == "monotonic-atomic-view")
    return None


def _fractured_read_cycle(facts: HistoryFacts, graph: Graph, in_order: bool) -> list[Step] | None:
    """Return a cycle among the ww and wr edges plus the version orders needed to avoid fractured reads, if
    any.
    """
    after = [[target for target, kind in out.items() if kind & _WW_WR_EDGES] for out in graph.out_edges]
    order = topological_order(after, range(len(after)))
    assert order is not None, "a G1c cycle should have been reported earlier"
    topology = TopologicalOrder(after, order)
    for key, earlier, later in atomic_read_orders(facts, in_order):
        path = topology.add(earlier, later)
        if path is not None:
            nodes = [*path, path[0]]
            steps = []
            for source, target in pairwise(nodes):
                known = graph.kind_of(source, target, _WW_WR_EDGES)
                steps.append(Step(source, target, known or WW, None if known else key, not known))
            return steps
    return None
