"""The neighbour topologies sent to nodes. They are advisory: the network connects every pair of nodes."""

from collections.abc import Callable, Sequence
from math import isqrt


def _grid(low: int, high: int, count: int) -> bool:
    """Return True if the nodes with indexes `low` and `high` are adjacent in a square grid of
    `count` nodes.
    """
    width = isqrt(count - 1) + 1
    return high - low == width or (high - low == 1 and high % width > 0)


TOPOLOGIES: dict[str, Callable[[int, int, int], bool]] = {
    "grid": _grid,
    "line": lambda low, high, _: high - low == 1,
    "ring": lambda low, high, count: high - low in (1, count - 1),
    "total": lambda *_: True,
    "tree2": lambda low, high, _: (high - 1) // 2 == low,
    "tree3": lambda low, high, _: (high - 1) // 3 == low,
    "tree4": lambda low, high, _: (high - 1) // 4 == low,
}
"""Adjacency predicates by topology name. The arguments are the lower index, the higher index and the node
count.
"""


def neighbours(topology: str, nodes: Sequence[str]) -> dict[str, list[str]]:
    """Return each node's neighbours in the named topology."""
    joined = TOPOLOGIES[topology]
    return {
        node: [other for b, other in enumerate(nodes) if a != b and joined(min(a, b), max(a, b), len(nodes))]
        for a, node in enumerate(nodes)
    }
