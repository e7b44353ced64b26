"""An incrementally maintained topological order, with edge removal in LIFO order.

David Pearce and Paul Kelly, "A Dynamic Topological Sort Algorithm for Directed Acyclic Graphs", ACM Journal
of Experimental Algorithmics 2006. Adding a backward edge moves only nodes between its two ends.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence


class TopologicalOrder:
    """A topological order of the nodes 0 to n - 1, kept valid as edges are added. The added edges are
    recorded, oldest first, so that `rollback` can remove them.
    """

    def __init__(self, after: list[list[int]], order: Sequence[int]) -> None:
        self.after = after
        self.before: list[list[int]] = [[] for _ in after]
        for node, targets in enumerate(after):
            for target in targets:
                self.before[target].append(node)
        self.at = list(order)
        self.place = [0] * len(after)
        for place, node in enumerate(self.at):
            self.place[node] = place
        self.added: list[tuple[int, int]] = []
        self.moved: list[int] = []
        """Nodes moved since the caller last cleared this list."""

    def add(self, source: int, target: int) -> list[int] | None:
        """Add an edge and return None. If it would close a cycle, return the path from `target` to `source`
        instead.
        """
        low = self.place[target]
        if low < self.place[source]:
            came_from = {target: -1}
            path = self._search(target, source, came_from)
            if path is not None:
                return path
            self._shift(source, low, came_from)
        self.after[source].append(target)
        self.before[target].append(source)
        self.added.append((source, target))
        return None

    def path(self, start: int, end: int) -> list[int] | None:
        """Return a path from `start` to `end`, or None."""
        if self.place[start] > self.place[end]:
            return None
        return self._search(start, end, {start: -1})

    def _search(self, start: int, end: int, came_from: dict[int, int]) -> list[int] | None:
        """Search depth-first from `start` to `end`, recording in `came_from` the parent of each
        visited node.
        """
        place, after = self.place, self.after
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
        place = self.place
        backward = {source}
        stack = [source]
        while stack:
            for earlier in self.before[stack.pop()]:
                if place[earlier] > low and earlier not in backward:
                    backward.add(earlier)
                    stack.append(earlier)
        nodes = sorted(backward, key=place.__getitem__) + sorted(forward, key=place.__getitem__)
        for free, node in zip(sorted([place[node] for node in nodes]), nodes, strict=True):
            place[node] = free
            self.at[free] = node
        self.moved.extend(nodes)

    def rollback(self, count: int) -> None:
        """Remove the newest added edges until `count` remain. The order stays valid."""
        while len(self.added) > count:
            source, target = self.added.pop()
            self.after[source].pop()
            self.before[target].pop()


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
