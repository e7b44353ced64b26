"""Searches for a version order under which the dependency graph has no forbidden cycle.

Either of two writers of a key may come first, which puts the readers of its version before the other writer
(a polygraph: Christos Papadimitriou, "The Serializability of Concurrent Database Updates", J. ACM 1979). As
in Cheng Tan et al., "Cobra", OSDI 2020, forced choices are propagated first. Unlike Cobra, only choices that
conflict with the current topological order are examined; there are few if transactions took effect near their
completion. When both options remain, one is tried, and a contradiction backjumps to the latest choice
involved.

For snapshot isolation each transaction is split into a start node and a commit node. A ww or wr edge leads
from a commit to a start, and an rw edge from a start to a commit. Cycles then correspond to dependency cycles
without adjacent rw edges (Cerone & Gotsman 2018, theorem 4.1).
"""

from collections.abc import Callable, Hashable, Iterable
from itertools import pairwise
from typing import NamedTuple

from comity.checkers.transactions.facts import ROOT, HistoryFacts, VersionGroup
from comity.checkers.transactions.graph import RW, WW, Graph
from comity.checkers.transactions.topology import TopologicalOrder, topological_order

MAX_BACKJUMPS = 100_000
"""Maximum number of backjumps before the search gives up."""
DEADLINE_CHECK_INTERVAL = 64

NodePair = tuple[int, int]
NO_DECISION_LEVELS: frozenset[int] = frozenset()


class Step(NamedTuple):
    """One edge of a cycle, between two transaction positions."""

    source: int
    target: int
    kind: int
    key: Hashable = None
    """The key, for an edge that results from a chosen version order."""
    chosen: bool = False
    """True if the edge follows from a version order that the search chose, not from the history alone."""


class LimitReached(Exception):
    """The search for a version order exceeded a limit."""


class _Pair(NamedTuple):
    """Two transactions that wrote the same key, with `first`'s write ordered before `second`'s. `first` may
    be `ROOT`, a placeholder for the writer of the version that precedes all the key's unordered versions;
    `second` never is.
    """

    group: int
    """The index of the key's `VersionGroup`."""
    first: int
    second: int


class _Choice(NamedTuple):
    """A decision that the search may later reverse: the order chosen for two versions, and the number of
    edges added before it.
    """

    edges: int
    pair: _Pair


class VersionOrderSearch:
    """A search for an order of each key's versions under which the history satisfies one isolation level.

    `kinds` selects the edges that count. `split` gives each transaction separate start and commit nodes, in
    which case rw edges always count. A decision level is the 1-based position of a choice on the stack of
    choices made, as in a SAT solver.
    """

    def __init__(
        self,
        facts: HistoryFacts,
        graph: Graph,
        groups: list[VersionGroup],
        kinds: int,
        check_deadline: Callable[[], None],
        split: bool = False,
        choices: int = MAX_BACKJUMPS,
    ) -> None:
        self.graph = graph
        self.groups = groups
        self.kinds = kinds
        self.check_deadline = check_deadline
        self.split = split
        self.max_backjumps = choices
        self.count = len(facts.all)
        """The number of transactions."""
        self.ranks = [
            (
                t.operation.invoked,
                t.operation.invoked if t.operation.completed is None else t.operation.completed,
            )
            for t in facts.all
        ]
        """Each transaction's (invocation, completion) event indices, which guide the order tried first."""
        self.decision_levels_by_edge: dict[NodePair, frozenset[int]] = {}
        self.keys: dict[NodePair, Hashable] = {}
        """Maps each edge that the search has tried to the key whose version order implies it."""
        self.decisions: list[_Choice] = []
        self.changed_groups: list[tuple[int, int]] = []
        """(number of edges added before it, group index) for each kept ordering, so that it can be undone."""
        self.dirty_groups: set[int] = set(range(len(groups)))
        """The indices of the version groups that must be checked again for conflicts."""
        self.deferred_pairs: list[_Pair] = []
        """Pairs of versions that could go either way, left to `_choose`."""
        self.deferred_set: set[_Pair] = set()
        self.skipped_pairs: set[_Pair] = set()
        """Deferred pairs that `_choose` has passed over once, because the order satisfied them."""
        self.contradictions = 0
        self.cycle: list[int] = []
        """The nodes of the last cycle found."""
        self.groups_by_transaction: dict[int, list[int]] = {}
        for index, group in enumerate(groups):
            for place in {*group.writers, *(r for readers in group.readers.values() for r in readers)}:
                self.groups_by_transaction.setdefault(place, []).append(index)

    def start(self, place: int) -> int:
        """Return the node at which a transaction takes its snapshot."""
        return 2 * place if self.split else place

    def commit(self, place: int) -> int:
        """Return the node at which a transaction commits."""
        return 2 * place + 1 if self.split else place

    def transaction(self, node: int) -> int:
        """Return the transaction position of a node. Positions past the last transaction are real-time
        barriers.
        """
        return node // 2 if self.split else node

    def refutation(self) -> list[Step] | None:
        """Return None if some version order makes the graph acyclic, otherwise the cycle that one order
        produces.

        Raises `LimitReached`, or whatever `check_deadline` raises.
        """
        after, ranks = self._certain_edges()
        order = topological_order(after, ranks)
        assert order is not None, "a cycle of known dependencies should have been reported earlier"
        self.topology = TopologicalOrder(after, order)
        rounds = 0
        while True:
            rounds += 1
            if rounds % DEADLINE_CHECK_INTERVAL == 1:
                self.check_deadline()
            consistent = self._propagate() if self.dirty_groups else self._choose()
            if consistent is None:
                return None
            if not consistent:
                return self._steps()

    def _certain_edges(self) -> tuple[list[list[int]], list[int]]:
        """Return the adjacency lists of the certain edges, and each node's rank for the initial topological
        order.
        """
        graph, kinds = self.graph, self.kinds
        if not self.split:
            after = [[t for t, kind in out.items() if kind & kinds] for out in graph.out_edges]
            return after, self._ranks([completed for _, completed in self.ranks])
        after = []
        for place, out in enumerate(graph.out_edges):
            leads = [2 * t for t, kind in out.items() if kind & kinds]
            if place < self.count:
                after.append([2 * place + 1, *(2 * t + 1 for t, kind in out.items() if kind & RW)])
                after.append(leads)
            else:
                after.append(leads)
                after.append([])
        return after, self._ranks([rank for both in self.ranks for rank in both])

    def _ranks(self, known: list[int]) -> list[int]:
        """Pad `known` with rank 0 for the barrier nodes."""
        return known + [0] * (len(self.graph.out_edges) * (2 if self.split else 1) - len(known))

    # -- conflicts with the current topological order

    def _propagate(self) -> bool:
        """Recheck each key whose transactions have moved or gained edges, and order every two versions whose
        opposite order would close a cycle. Return False on a contradiction that backjumping cannot resolve.
        """
        groups, self.dirty_groups = sorted(self.dirty_groups), set()
        for done, index in enumerate(groups):
            if done % DEADLINE_CHECK_INTERVAL == 0:
                self.check_deadline()
            for pair in self._conflicts(index):
                if pair in self.deferred_set or not self._violated(pair):
                    continue
                if not self._resolve(pair):
                    self.dirty_groups.update(groups[done:])
                    return False
        self._mark_moved_groups_dirty()
        return True

    def _mark_moved_groups_dirty(self) -> None:
        for node in self.topology.moved_nodes:
            self.dirty_groups.update(self.groups_by_transaction.get(self.transaction(node), ()))
        self.topology.moved_nodes.clear()

    def _conflicts(self, index: int) -> list[_Pair]:
        """Return the pairs of adjacent versions in version group `index` whose implied edges contradict the
        current topological order.
        """
        place = self.topology.position_of
        group = self.groups[index]
        split = self.split
        if split:
            ordered = sorted(group.writers, key=lambda writer: place[2 * writer + 1])
        else:
            ordered = sorted(group.writers, key=place.__getitem__)
        found = []
        readers = group.readers
        for first, second in pairwise([ROOT, *ordered]):
            if split and first != ROOT and place[2 * first + 1] > place[2 * second]:
                found.append(_Pair(index, first, second))
                continue
            here = place[self.commit(second)]
            for reader in readers.get(first, ()):
                if reader != second and place[self.start(reader)] > here:
                    found.append(_Pair(index, first, second))
                    break
        return found

    def _violated(self, pair: _Pair) -> bool:
        """Return True if ordering the two versions as their writers currently commit implies an edge that
        goes backwards in the topological order.
        """
        place = self.topology.position_of
        first, second = pair.first, pair.second
        if first != ROOT and place[self.commit(second)] < place[self.commit(first)]:
            first, second = second, first
        edges = self._edges(_Pair(pair.group, first, second))
        return any(place[source] > place[target] for source, target in edges)

    def _edges(self, pair: _Pair) -> list[NodePair]:
        """Return the edges implied by ordering the pair's first version before its second."""
        group = self.groups[pair.group]
        end = self.commit(pair.second)
        edges = [
            (self.start(reader), end) for reader in group.readers.get(pair.first, ()) if reader != pair.second
        ]
        if pair.first != ROOT:
            edges.append((self.commit(pair.first), self.start(pair.second)))
        return edges

    # -- choices

    def _attempt(self, pair: _Pair) -> frozenset[int] | None:
        """Try to add the edges implied by the order of two versions. If they close a cycle, roll back and
        return the decision levels that the cycle depends on; otherwise return None.
        """
        count = len(self.topology.added_edges)
        for source, target in self._edges(pair):
            if (source, target) in self.decision_levels_by_edge:
                continue
            path = self.topology.add(source, target)
            if path is not None:
                self._record_cycle(path, pair)
                for edge in self.topology.added_edges[count:]:
                    self.keys[edge] = self.groups[pair.group].key
                self.topology.rollback(count)
                return self._decision_levels_of(path)
        return None

    def _record_cycle(self, path: list[int], pair: _Pair) -> None:
        """Record the cycle formed by `path` and one of the pair's edges from its end back to its start."""
        self.cycle = path
        self.keys[path[-1], path[0]] = self.groups[pair.group].key

    def _decision_levels_of(self, path: list[int]) -> frozenset[int]:
        """Return the decision levels that the edges of `path` depend on."""
        return NO_DECISION_LEVELS.union(
            *(self.decision_levels_by_edge.get(edge, NO_DECISION_LEVELS) for edge in pairwise(path))
        )

    def _keep_edges(self, pair: _Pair, count: int, levels: frozenset[int]) -> None:
        """Keep the edges added after the first `count`, recording that they depend on decision `levels`."""
        key = self.groups[pair.group].key
        for edge in self.topology.added_edges[count:]:
            self.decision_levels_by_edge[edge] = levels
            self.keys[edge] = key
        self.changed_groups.append((count, pair.group))
        self.dirty_groups.add(pair.group)

    def _levels_forbidding(self, pair: _Pair) -> frozenset[int] | None:
        """Return the decision levels that make one of the pair's edges close a cycle, or None if no single
        edge does.

        Unlike `_attempt`, this leaves the topological order unchanged.
        """
        for source, target in self._edges(pair):
            path = self.topology.path(target, source)
            if path is not None:
                self._record_cycle(path, pair)
                return self._decision_levels_of(path)
        return None

    def _resolve(self, pair: _Pair) -> bool:
        """If one order of the pair closes a cycle, force the other; otherwise defer the choice. Return False
        on a contradiction that backjumping cannot resolve.
        """
        other = _Pair(pair.group, pair.second, pair.first)
        against = NO_DECISION_LEVELS if pair.first == ROOT else self._levels_forbidding(other)
        if against is not None:
            return self._force(pair, against)
        reason = self._levels_forbidding(pair)
        if reason is not None:
            return self._force(other, reason)
        self.deferred_pairs.append(pair)
        self.deferred_set.add(pair)
        return True

    def _force(self, pair: _Pair, reason: frozenset[int]) -> bool:
        """Order two versions as the decisions in `reason` require, and backjump if that order closes a cycle
        too. Return False if backjumping fails.
        """
        count = len(self.topology.added_edges)
        against = self._attempt(pair)
        if against is not None:
            return self._backjump(reason | against)
        self._keep_edges(pair, count, reason)
        return True

    def _choose(self) -> bool | None:
        """Choose an order for each pair of versions that could go either way. Return None if a valid version
        order has been found, False if none exists, and True if the search must continue.
        """
        pairs, self.deferred_pairs = self.deferred_pairs, []
        pairs.sort(key=self._later_completion, reverse=True)
        while pairs:
            pair = pairs.pop()
            self.deferred_set.discard(pair)
            if not self._violated(pair):
                # The current order satisfies the pair now. Skip it once, and decide it if it comes back.
                self.dirty_groups.add(pair.group)
                if pair not in self.skipped_pairs:
                    self.skipped_pairs.add(pair)
                    continue
            if self._rank(pair.first) > self._rank(pair.second):
                pair = _Pair(pair.group, pair.second, pair.first)
            count = len(self.topology.added_edges)
            reason = self._attempt(pair)
            if reason is None:
                self.decisions.append(_Choice(count, pair))
                self._keep_edges(pair, count, frozenset([len(self.decisions)]))
            elif not self._force(_Pair(pair.group, pair.second, pair.first), reason):
                return False
        self._mark_moved_groups_dirty()
        return True if self.dirty_groups else None

    def _rank(self, place: int) -> int:
        """Return a transaction's completion index (its invocation if it has none), or -1 for `ROOT`."""
        return self.ranks[place][1] if place != ROOT else -1

    def _later_completion(self, pair: _Pair) -> int:
        return max(self._rank(pair.first), self._rank(pair.second))

    def _backjump(self, reason: frozenset[int]) -> bool:
        """Backjump to the latest decision in `reason` and reverse it. Return False if no decision is left to
        reverse.
        """
        while reason:
            self.contradictions += 1
            if self.contradictions > self.max_backjumps:
                raise LimitReached("backtracking steps in the search for a version order")
            if self.contradictions % DEADLINE_CHECK_INTERVAL == 0:
                self.check_deadline()
            level = max(reason)
            count, pair = self.decisions[level - 1]
            del self.decisions[level - 1 :]
            self._undo(count)
            reason -= {level}
            other = _Pair(pair.group, pair.second, pair.first)
            against = self._attempt(other)
            if against is None:
                self._keep_edges(other, count, reason)
                self._mark_moved_groups_dirty()
                return True
            reason |= against
        return False

    def _undo(self, count: int) -> None:
        """Remove all added edges but the first `count`, and mark their groups dirty."""
        for edge in self.topology.added_edges[count:]:
            self.decision_levels_by_edge.pop(edge, None)
        self.topology.rollback(count)
        while self.changed_groups and self.changed_groups[-1][0] >= count:
            self.dirty_groups.add(self.changed_groups.pop()[1])

    # -- reporting

    def _steps(self) -> list[Step]:
        """Convert the last cycle found to edges between transactions, skipping barrier nodes."""
        steps: list[Step] = []
        source: int | None = None
        nodes = [*self.cycle, self.cycle[0]]
        kind = 0
        for before, node in pairwise(nodes):
            first, second = self.transaction(before), self.transaction(node)
            if first == second:
                continue
            if first < self.count:
                source = first
                kind = self._kind(before, node)
            if second < self.count and source is not None:
                chosen = (before, node) in self.keys and not self.graph.out_edges[first].get(second, 0) & kind
                steps.append(Step(source, second, kind, self.keys.get((before, node)), chosen))
        return steps

    def _kind(self, before: int, node: int) -> int:
        """Return the kind of the edge between two nodes. With split nodes, an edge out of a start
        node is rw.
        """
        first, second = self.transaction(before), self.transaction(node)
        known = self.graph.kind_of(first, second, self.kinds)
        if self.split:
            return RW if before % 2 == 0 and first < self.count else known or WW
        return known or WW


def with_updaters_only(groups: Iterable[VersionGroup]) -> list[VersionGroup]:
    """Restrict the groups for cursor stability: keep only the readers that also write the key."""
    found = []
    for group in groups:
        writers = set(group.writers)
        readers = {version: [r for r in those if r in writers] for version, those in group.readers.items()}
        found.append(VersionGroup(group.key, group.writers, readers))
    return found
