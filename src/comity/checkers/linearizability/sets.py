"""Linearizability of grow-only sets with distinct adds and whole-set reads in O(n log n).

A read must follow the add of each element it returned and precede every other add. The history is
linearizable exactly if these constraints and real-time order form no cycle. Read results must form a chain
under inclusion, so each read need only be linked to the adds that distinguish it from its neighbours in the
chain, which keeps the number of edges linear.

Michael Emmi and Constantin Enea, "Sound, Complete, and Tractable Linearizability Monitoring for Concurrent
Collections", POPL 2018, treat sets with per-element queries; the module `rules` splits those by element.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from comity.checkers.datatypes.collections import read_elements
from comity.checkers.linearizability.problem import NEVER, Problem


def has_set_order(problem: Problem) -> bool | None:
    """Return whether the set history is linearizable, or None if it has a remove or adds an element twice."""
    graph = _Graph()
    adds: dict[Any, int] = {}
    reads: dict[int, Collection[Any]] = {}
    queries: list[tuple[int, Any, bool]] = []
    refused = False
    for place, operation in enumerate(problem.required):
        node = graph.add_node(problem.invoked[place], problem.returned[place])
        if operation.f == "read":
            reads[place] = read_elements(operation.result)
        elif operation.f == "contains":
            queries.append((node, operation.value, bool(operation.result)))
        elif operation.f != "add" or operation.value in adds:
            return None
        else:
            adds[operation.value] = node
            # Each element is added only once, so a result of "already present" is wrong.
            refused = refused or operation.result is False
    for operation in problem.optional:
        if operation.f != "add" or operation.value in adds:
            return None
        # An unobserved indeterminate add can be ordered last.
        adds[operation.value] = graph.add_node(operation.invoked, NEVER)
    if refused:
        return False
    for node, element, found in queries:
        if element in adds:
            source, target = (adds[element], node) if found else (node, adds[element])
            graph.add_edge(source, target)
        elif found:
            return False
    ordered = _by_inclusion(reads)
    return ordered is not None and _link_adds_and_reads(graph, ordered, adds) and not graph.has_cycle()


class _Graph:
    """A precedence graph of operations. Real-time edges are implicit."""

    def __init__(self) -> None:
        self.invoked: list[int] = []
        self.returned: list[int] = []
        self.successors: list[list[int]] = []
        self.in_degrees: list[int] = []

    def add_node(self, invoked: int = -1, returned: int = NEVER) -> int:
        """Add a node for an operation, or an auxiliary barrier node if no event indices are given."""
        self.invoked.append(invoked)
        self.returned.append(returned)
        self.successors.append([])
        self.in_degrees.append(0)
        return len(self.successors) - 1

    def add_edge(self, source: int, target: int) -> None:
        self.successors[source].append(target)
        self.in_degrees[target] += 1

    def has_cycle(self) -> bool:
        """Return True if a topological sort (Kahn's algorithm) cannot remove every node."""
        count = len(self.successors)
        by_invocation = sorted(range(count), key=self.invoked.__getitem__)
        by_return = sorted(range(count), key=self.returned.__getitem__)
        # One extra dependency stands for real time: it clears once all earlier completions are removed.
        waits_for = [waits + 1 for waits in self.in_degrees]
        taken = [False] * count
        left, come, gone = count, 0, 0
        ready: list[int] = []
        while left:
            while gone < count and taken[by_return[gone]]:
                gone += 1
            horizon = self.returned[by_return[gone]]
            while come < count and self.invoked[by_invocation[come]] < horizon:
                node = by_invocation[come]
                come += 1
                waits_for[node] -= 1
                if not waits_for[node]:
                    ready.append(node)
            if not ready:
                return True
            while ready:
                node = ready.pop()
                taken[node] = True
                left -= 1
                for target in self.successors[node]:
                    waits_for[target] -= 1
                    if not waits_for[target]:
                        ready.append(target)
        return False


def _by_inclusion(results: Mapping[int, Collection[Any]]) -> list[tuple[int, set[Any]]] | None:
    """Sort the reads by inclusion and return (position, newly seen elements) for each.

    Return None if two results are incomparable.
    """
    ordered = _inclusion_chain(sorted(results, key=lambda place: len(results[place])), results)
    if ordered is None:
        sizes = {place: len(set(result)) for place, result in results.items()}
        if any(sizes[place] != len(result) for place, result in results.items()):
            return _inclusion_chain(sorted(results, key=sizes.__getitem__), results)
    return ordered


def _inclusion_chain(
    places: Sequence[int], results: Mapping[int, Collection[Any]]
) -> list[tuple[int, set[Any]]] | None:
    """Return (position, new elements) per read in `places`, or None if one lacks an earlier element."""
    found: set[Any] = set()
    ordered: list[tuple[int, set[Any]]] = []
    for place in places:
        fresh = set(results[place])
        size = len(fresh)
        fresh -= found
        if len(found) + len(fresh) != size:
            return None
        found |= fresh
        ordered.append((place, fresh))
    return ordered


def _link_adds_and_reads(graph: _Graph, ordered: list[tuple[int, set[Any]]], adds: dict[Any, int]) -> bool:
    """Add the edges between adds and reads, with barrier nodes between successive result sizes.

    Return False if a read returned an element that was never added.
    """
    opens, closes = graph.add_node(), graph.add_node()
    unseen = dict(adds)
    for place, fresh in ordered:
        if fresh:
            opens, closed, closes = graph.add_node(), closes, graph.add_node()
            for element in fresh:
                node = unseen.pop(element, None)
                if node is None:
                    return False
                graph.add_edge(closed, node)
                graph.add_edge(node, opens)
        graph.add_edge(opens, place)
        graph.add_edge(place, closes)
    for node in unseen.values():
        graph.add_edge(closes, node)
    return True
