"""Node IDs, which are strings or integers. JSON turns the key 1 into "1", so both name the same node."""

from __future__ import annotations

from collections.abc import Iterable

from comity.blocks._arguments import collection
from comity.clocks.fields import canonical_id


def node_key(name: str, node: object) -> int | str:
    """Check a node ID, and return the form in which it is compared."""
    if isinstance(node, bool) or not isinstance(node, int | str):
        raise TypeError(f"{name} must be a string or an integer, not {node!r}")
    if node == "":
        raise ValueError(f"{name} must not be empty")
    key: int | str = canonical_id(node)
    return key


def node_keys(name: str, nodes: Iterable[object]) -> list[int | str]:
    """Return `node_key` of each node in a collection."""
    return [node_key(f"a node ID in {name}", node) for node in collection(name, nodes)]
