"""Node IDs. An ID names the same node as its text, because JSON turns the key 1 into "1"."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias
from uuid import UUID

from comity.blocks._arguments import collection
from comity.clocks.fields import canonical_id
from comity.parsing.addresses import address_of_pair
from comity.parsing.python_arguments import warn_caller

NodeId: TypeAlias = int | str | UUID | tuple[str, int]
_LOWEST_LIKELY_PORT = 80
"""A lower number is more likely to be a weight, or the ID of a second node."""


def plain_id(name: str, node: object) -> int | str:
    """Return a node ID as JSON can hold it: a UUID or a `(host, port)` becomes its text."""
    if isinstance(node, int | str) and not isinstance(node, bool):
        return node
    if text := str(node) if isinstance(node, UUID) else address_of_pair(node):
        return text
    raise TypeError(f"{name} must be a string or an integer, or else a UUID or (host, port), not {node!r}")


def checked_id(name: str, node: object) -> int | str:
    """Return `plain_id` if it is not empty."""
    if (plain := plain_id(name, node)) == "":
        raise ValueError(f"{name} must not be empty")
    return plain


def node_key(name: str, node: object) -> int | str:
    """Check a node ID, and return the form in which it is compared."""
    key: int | str = canonical_id(checked_id(name, node))
    return key


def node_keys(name: str, nodes: Iterable[object]) -> list[int | str]:
    """Return `node_key` of each node in a collection."""
    warn_of_single_address(name, nodes)
    listed = collection(name, nodes)
    warn_of_weighted_pairs(name, listed)
    return [node_key(f"a node ID in {name}", node) for node in listed]


def warn_of_single_address(name: str, nodes: object) -> None:
    """Warn of a `(host, port)` in place of a collection."""
    if isinstance(nodes, tuple) and address_of_pair(nodes) and nodes[1] >= _LOWEST_LIKELY_PORT:
        warn_caller(f"{name} is {nodes!r}, which counts as two nodes: for one address, pass [{nodes!r}]")


def warn_of_weighted_pairs(name: str, nodes: Sequence[object]) -> None:
    """Warn of `(node, weight)` pairs, which would pass for addresses."""
    ports: dict[object, int] = dict(
        each for each in nodes if isinstance(each, tuple) and address_of_pair(each)
    )
    numbers = set(ports.values())
    if len(ports) == len(nodes) and len(numbers) > 1 and max(numbers) < _LOWEST_LIKELY_PORT:
        warn_caller(
            f"{name} has {nodes[0]!r}, whose number is a port and not a weight: "
            "LoadBalancer and ConsistentHashPartitioner take weights=..."
        )
