"""An incrementally maintained topological order, with edge removal in LIFO order.

David Pearce and Paul Kelly, "A Dynamic Topological Sort Algorithm for Directed Acyclic Graphs", ACM Journal
of Experimental Algorithmics 2006. Adding a backward edge moves only nodes between its two ends.
"""

import heapq
from collections.abc import Sequence


class TopologicalOrder:
    """A topological order of the nodes 0 to n - 1, kept valid as edges are added. The added edges are
    recorded, oldest first, so that `rollback` can remove them.
    """

    def __init__(self, after: list[list[int]], order: Sequence[int]) -> None:
        self.successors = after
        self.predecessors: list[list[int]] = [[] for _ in after]
        for node, targets in enumerate(after):
            for target in targets:
                self.predecessors[target].append(node)
        self.node_at = list(order)
        self.position_of = [0] * len(after)
        for place, node in enumerate(self.node_at):
            self.position_of[node] = place
        self.added_edges: list[tuple[int, int]] = []
        self.moved_nodes: list[int] = []
        """Nodes moved since the caller last cleared this list."""

    def add(self, source: int, target: int) -> list[int] | None:
        """Add an edge and return None. If it would close a cycle, return the path from `target` to `source`
        instead.
        """
        low = self.position_of[target]
        if low < self.position_of[source]:
            came_from = {target: -1}
            path = self._search(target, source, came_from)
            if path is not None:
                return path
            self._shift(source, low, came_from)
        self.successors[source].append(target)
        self.predecessors[target].append(source)
        self.added_edges.append((source, target))
        return None

    def path(self, start: int, end: int) -> list[int] | None:
        """Return a path from `start` to `end`, or None."""
        if self.position_of[start] > self.position_of[end]:
            return None
        return self._search(start, end, {start: -1})

    def _search(self, start: int, end: int, came_from: dict[int, int]) -> list[int] | None:
        """Search depth-first from `start` to `end`, recording in `came_from` the parent of each
        visited node.
        """
        place, after = self.position_of, self.successors
        high = place[end]
        stack = [start]
        while stack:
            node = stack.pop()
            for following in after[node]:
                if following == end:
                    return _path(came_from, node, end)
                if place[following] < high and following not in came_from:
                    came_from[following] = node
                    stack.append(following)
        return None

    def _shift(self, source: int, low: int, forward: dict[int, int]) -> None:
        """Reorder the affected region so that `source` and its ancestors precede the nodes in `forward`."""
        place = self.position_of
        backward = {source}
        stack = [source]
        while stack:
            for earlier in self.predecessors[stack.pop()]:
                if place[earlier] > low and earlier not in backward:
                    backward.add(earlier)
                    stack.append(earlier)
        nodes = sorted(backward, key=place.__getitem__) + sorted(forward, key=place.__getitem__)
        for free, node in zip(sorted([place[node] for node in nodes]), nodes, strict=True):
            place[node] = free
            self.node_at[free] = node
        self.moved_nodes.extend(nodes)

    def rollback(self, count: int) -> None:
        """Remove the newest added edges until `count` remain. The order stays valid."""
        while len(self.added_edges) > count:
            source, target = self.added_edges.pop()
            self.successors[source].pop()
            self.predecessors[target].pop()


def _path(came_from: dict[int, int], node: int, end: int) -> list[int]:
    path = [end]
    while node != -1:
        path.append(node)
        node = came_from[node]
    return path[::-1]


def topological_order(after: Sequence[Sequence[int]], rank: Sequence[int]) -> list[int] | None:
    """Return a topological order that breaks ties by lowest rank, or None if there is a cycle."""
    waiting = [0] * len(after)
    for targets in after:
        for target in targets:
            waiting[target] += 1
    ready = [(rank[node], node) for node, count in enumerate(waiting) if not count]
    heapq.heapify(ready)
    order = []
    while ready:
        _, node = heapq.heappop(ready)
        order.append(node)
        for target in after[node]:
            waiting[target] -= 1
            if not waiting[target]:
                heapq.heappush(ready, (rank[target], target))
    return order if len(order) == len(after) else None
