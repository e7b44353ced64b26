"""Node IDs. An ID names the same node as its text, because JSON turns the key 1 into "1"."""

from collections.abc import Iterable, Sequence
from uuid import UUID

from comity.blocks._arguments import collection
from comity.clocks.fields import canonical_id
from comity.parsing.addresses import address_of_pair

type NodeId = int | str | UUID | tuple[str, int]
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
    reject_single_address(name, nodes)
    listed = collection(name, nodes)
    reject_weighted_pairs(name, listed)
    return [node_key(f"a node ID in {name}", node) for node in listed]


def reject_single_address(name: str, nodes: object) -> None:
    """Raise `TypeError` for a `(host, port)` in place of a collection."""
    if isinstance(nodes, tuple) and address_of_pair(nodes) and nodes[1] >= _LOWEST_LIKELY_PORT:
        raise TypeError(
            f"{name} is ambiguous: pass [{nodes!r}] for one address, or {list(nodes)} for two nodes"
        )


def reject_weighted_pairs(name: str, nodes: Sequence[object]) -> None:
    """Raise `TypeError` for `(node, weight)` pairs, which would pass for addresses."""
    ports: dict[object, int] = dict(
        each for each in nodes if isinstance(each, tuple) and address_of_pair(each)
    )
    numbers = set(ports.values())
    if len(ports) == len(nodes) and len(numbers) > 1 and max(numbers) < _LOWEST_LIKELY_PORT:
        raise TypeError(
            f"{name} has {nodes[0]!r}, whose number could be a port or a weight: write an address as "
            "'HOST:PORT'; LoadBalancer and ConsistentHashPartitioner take weights=..."
        )
