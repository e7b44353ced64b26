"""Range, hash and consistent-hash partitioning, as sharded and `quorum` keyspaces use them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from xxhash import xxh3_64_intdigest

from comity.blocks._arguments import integer, key_bytes, reject_single_string, text_bytes
from comity.placement import HASH, RANGE, SLOTS, initial_shards
from comity.protocols.quorum import preference

__all__ = ["ConsistentHashPartitioner", "HashPartitioner", "RangePartitioner"]


def _distinct(nodes: Sequence[str]) -> tuple[str, ...]:
    reject_single_string("nodes", nodes)
    names = tuple(nodes)
    integer("the number of nodes", len(names), high=SLOTS)
    if len({text_bytes("a node's name", name) for name in names}) < len(names):
        raise ValueError("nodes must have distinct names")
    return names


def _ordered(nodes: Sequence[str]) -> tuple[str, ...]:
    if isinstance(nodes, set | frozenset):
        raise TypeError("nodes must be a list, because the order of a set differs between processes")
    return _distinct(nodes)


class _ShardMap:
    def __init__(self, partition: str, nodes: tuple[str, ...], starts: Sequence[bytes] = ()) -> None:
        self._nodes = nodes
        self._shards = initial_shards(partition, range(len(nodes)), starts)

    def owner(self, key: str | bytes) -> str:
        """Return the node that stores a key."""
        return self._nodes[self._shards.group_of(key_bytes(key))]


class RangePartitioner(_ShardMap):
    """Gives each node a range of keys in byte order. Each boundary is the first key of the next node."""

    def __init__(self, nodes: Sequence[str], boundaries: Sequence[str | bytes]) -> None:
        reject_single_string("boundaries", boundaries)
        names, starts = _ordered(nodes), [key_bytes(each) for each in boundaries]
        if len(starts) != len(names) - 1:
            raise ValueError(
                f"the number of boundaries must be {len(names) - 1}, one less than that of nodes"
            )
        if any(low >= high for low, high in pairwise([b"", *starts])):
            raise ValueError("boundaries must be non-empty keys in ascending order")
        super().__init__(RANGE, names, starts)


class HashPartitioner(_ShardMap):
    """Divides Redis Cluster's hash slots evenly. Keys with the same `{hash tag}` share a node."""

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__(HASH, _ordered(nodes))


class ConsistentHashPartitioner:
    """Rendezvous hashing (Thaler and Ravishankar 1998): adding or removing a node moves only its own keys.

    The order of `nodes` does not matter. A lookup takes one hash for each node.
    """

    def __init__(self, nodes: Sequence[str]) -> None:
        self._names = {xxh3_64_intdigest(name.encode()): name for name in _distinct(nodes)}

    def owner(self, key: str | bytes) -> str:
        """Return the node that stores a key."""
        return self.replicas(key, 1)[0]

    def replicas(self, key: str | bytes, count: int) -> list[str]:
        """Return `count` distinct nodes for a key, beginning with its owner."""
        integer("count", count, high=len(self._names))
        return [self._names[node] for node in preference(key_bytes(key), list(self._names))[:count]]
