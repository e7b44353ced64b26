"""Decides parallel snapshot isolation when the version order is only partly known.

The level forbids G-single: if a reader depends on a writer of the key through ww and wr edges, it must read
that writer's version or a later one (Cerone & Gotsman 2018, section 5). The search guesses a version order
from completion times. Each violation identifies guesses that cannot all hold, and the search branches on
which one to reverse.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from comity.checkers.transactions.facts import ROOT, HistoryFacts, VersionGroup
from comity.checkers.transactions.graph import RW, WR, WW, Graph, components, shortest_path
from comity.checkers.transactions.orders import LimitReached, Step
from comity.checkers.transactions.topology import TopologicalOrder, topological_order

MAX_GUESSES = 4_000
"""Maximum number of version orders tried."""
BITSET_WIDTH = 4096
"""Number of target nodes per bit set in `reachable_pairs`."""

NodePair = tuple[int, int]


class _Violation(NamedTuple):
    """A G-single cycle: a reader, the writer it missed, the path back to the reader, and the guessed edges
    involved.
    """

    reader: int
    writer: int
    path: list[int]
    guesses: list[NodePair]


class VisibilitySearch:
    """A search for a version order without a G-single cycle (a dependency cycle with exactly one rw edge)."""

    def __init__(
        self,
        facts: HistoryFacts,
        graph: Graph,
        groups: list[VersionGroup],
        check_deadline: Callable[[], None],
        guesses: int = MAX_GUESSES,
    ) -> None:
        self.graph = graph
        self.groups = groups
        self.check_deadline = check_deadline
        self.guesses_left = guesses
        """The number of version orders that may still be tried."""
        self.count = len(facts.all)
        """The number of transactions."""
        after = [[t for t, kind in out.items() if kind & (WW | WR)] for out in graph.out_edges]
        ranks = [
            t.operation.invoked if t.operation.completed is None else t.operation.completed for t in facts.all
        ]
        order = topological_order(after, ranks + [0] * (len(after) - len(ranks)))
        assert order is not None, "a G1c cycle should have been reported earlier"
        self.topology = TopologicalOrder(after, order)
        self.key_of: dict[NodePair, Hashable] = {}
        self.first_cycle: list[Step] | None = None

    def refutation(self) -> list[Step] | None:
        """Return None if some version order has no G-single cycle, otherwise such a cycle from the first
        order tried.

        Raises `LimitReached`, or whatever `check_deadline` raises.
        """
        ways: list[tuple[int, list[list[NodePair]]]] = []
        while True:
            violation = self._violation()
            if violation is None:
                return None
            if self.first_cycle is None:
                self.first_cycle = self._steps(violation)
            ways.append((len(self.topology.added_edges), _cycle_breaking_edge_sets(violation.guesses)))
            while not self._try_next_repair(ways):
                ways.pop()
                if not ways:
                    return self.first_cycle

    def _try_next_repair(self, ways: list[tuple[int, list[list[NodePair]]]]) -> bool:
        """Add the next untried set of edges that could break the latest cycle found. Return False if none is
        left.
        """
        count, untried = ways[-1]
        self.topology.rollback(count)
        while untried:
            if all(self.topology.add(source, target) is None for source, target in untried.pop()):
                return True
            self.topology.rollback(count)
        return False

    def _violation(self) -> _Violation | None:
        """Return a G-single cycle of the current order, preferring one with few guessed edges, or None."""
        self.guesses_left -= 1
        if self.guesses_left < 0:
            raise LimitReached("number of version orders tried")
        self.check_deadline()
        guessed, missed = self._guess()
        after = self.topology.successors
        more: dict[int, list[int]] = {}
        for source, target in guessed:
            more.setdefault(source, []).append(target)
        unseen: dict[int, list[int]] = {}
        for reader, writer in missed:
            unseen.setdefault(reader, []).append(writer)

        def depends(node: int) -> list[int]:
            """Return the successors of `node` by ww and wr edges, including guessed ones."""
            return [*after[node], *more[node]] if node in more else after[node]

        def every(node: int) -> list[int]:
            """Return the successors of `node` by ww, wr and rw edges."""
            return [*depends(node), *unseen[node]] if node in unseen else depends(node)

        for part in components(range(len(after)), every):
            found = self._violation_in_component(part, depends, guessed, missed, unseen)
            if found is not None:
                return found
        return None

    def _violation_in_component(
        self,
        part: list[int],
        depends: Callable[[int], Sequence[int]],
        guessed: dict[NodePair, Hashable],
        missed: dict[NodePair, NodePair | None],
        unseen: dict[int, list[int]],
    ) -> _Violation | None:
        inside = set(part)
        queries = [
            (writer, reader) for reader in part for writer in unseen.get(reader, ()) if writer in inside
        ]
        order = sorted(part, key=self.topology.position_of.__getitem__)
        best: _Violation | None = None

        def within(node: int) -> list[int]:
            return [n for n in depends(node) if n in inside]

        for writer, reader in reachable_pairs(order, within, queries)[:200]:
            path = shortest_path([writer], lambda node, reader=reader: node == reader, within)  # type: ignore[misc]
            assert path is not None
            guesses = [edge for edge in pairwise(path) if edge in guessed]
            pair = missed[reader, writer]
            if pair is not None:
                guesses.append(pair)
            if best is None or len(guesses) < len(best.guesses):
                best = _Violation(reader, writer, path, guesses)
        return best

    def _guess(self) -> tuple[dict[NodePair, Hashable], dict[NodePair, NodePair | None]]:
        """Return the ww edges that the current topological order implies but the history does not, and every
        rw edge with the one such guessed edge that it depends on, if any.
        """
        place, after = self.topology.position_of, self.topology.successors
        guessed: dict[NodePair, Hashable] = {}
        missed: dict[NodePair, NodePair | None] = {}
        for reader, out in enumerate(self.graph.out_edges):
            for writer, kind in out.items():
                if kind & RW:
                    missed[reader, writer] = None
        for group in self.groups:
            ordered = sorted(group.writers, key=place.__getitem__)
            for first, second in pairwise([ROOT, *ordered]):
                certain = first == ROOT or second in after[first]
                if not certain:
                    guessed[first, second] = group.key
                for reader in group.readers.get(first, ()):
                    if reader != second:
                        missed.setdefault((reader, second), None if certain else (first, second))
        return guessed, missed

    def _steps(self, violation: _Violation) -> list[Step]:
        steps = [Step(violation.reader, violation.writer, RW)]
        for source, target in pairwise(violation.path):
            known = self.graph.kind_of(source, target, WW | WR)
            steps.append(Step(source, target, known or WW, None, not known))
        return steps


def _cycle_breaking_edge_sets(guesses: list[NodePair]) -> list[list[NodePair]]:
    """Return the alternative edge sets that could break a cycle, the one to try first at the end. Each keeps
    a prefix of the guessed edges and reverses the next one.
    """
    ways = [
        [*((first, second) for first, second in guesses[:number]), (second, first)]
        for number, (first, second) in enumerate(guesses)
    ]
    return ways[::-1]


def reachable_pairs(
    order: Sequence[int], following: Callable[[int], Iterable[int]], queries: Sequence[NodePair]
) -> list[NodePair]:
    """Return the (source, target) pairs in `queries` that are connected by a path. `order` is topological."""
    wanted = list(dict.fromkeys(target for _, target in queries))
    found: list[NodePair] = []
    for begin in range(0, len(wanted), BITSET_WIDTH):
        bit = {target: 1 << number for number, target in enumerate(wanted[begin : begin + BITSET_WIDTH])}
        leads: dict[int, int] = {}
        for node in reversed(order):
            bits = bit.get(node, 0)
            for target in following(node):
                bits |= leads[target]
            leads[node] = bits
        found += [
            (source, target) for source, target in queries if target in bit and leads[source] & bit[target]
        ]
    return found
