"""Range, hash and consistent-hash partitioning, as sharded and `quorum` keyspaces use them.

Keys are strings, bytes, integers or UUIDs. All partitioners are thread-safe. A key's owner depends only on
the current nodes, weights and boundaries, and not on the changes that led to them.
"""

import copy
import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple, Self

from xxhash import xxh3_64_intdigest

from comity.blocks._arguments import AnyKey, collection, integer, key_bytes, number, with_weights
from comity.blocks._lock import CopyableLock
from comity.blocks._node_ids import NodeId, plain_id, reject_single_address, reject_weighted_pairs
from comity.blocks._subclasses import Subclassable
from comity.parsing.python_arguments import reject_weights
from comity.placement import HASH, RANGE, SLOTS, Shards, initial_shards
from comity.protocols.quorum import preference

__all__ = [
    "ConsistentHashPartitioner",
    "HashPartitioner",
    "KeyMove",
    "RangeMove",
    "RangePartitioner",
    "Rebalance",
]


class KeyMove[Key: AnyKey, Node: NodeId](NamedTuple):
    """A key whose owner changes from `source` to `target`."""

    key: Key
    source: Node
    target: Node


class RangeMove[Node: NodeId](NamedTuple):
    """The keys or hash slots from `start` up to but excluding `end`, which go from `source` to `target`.

    A range of keys has None for an open end.
    """

    start: Any
    end: Any
    source: Node
    target: Node


@dataclass(frozen=True)
class Rebalance[Partitioner]:
    """A change of nodes. `before` and `after` are copies of the partitioner as it was then."""

    before: Partitioner
    after: Partitioner

    def moves[Node: NodeId, Key: AnyKey](
        self: Rebalance[_Partitioner[Node]], keys: Iterable[Key]
    ) -> list[KeyMove[Key, Node]]:
        """Return a move for each of `keys` whose owner changes."""
        moves = (
            KeyMove(key, self.before.owner(key), self.after.owner(key)) for key in collection("keys", keys)
        )
        return [move for move in moves if move.source != move.target]

    def ranges[Node: NodeId](self: Rebalance[_ShardMap[Node]]) -> list[RangeMove[Node]]:
        """Return the ranges of keys or hash slots that move, in ascending order.

        Raises `TypeError` for a `ConsistentHashPartitioner`, which has no ranges.
        """
        if not isinstance(self.before, _ShardMap):
            raise TypeError("consistent hashing has no ranges: use moves(keys)")
        return self.before._moved_ranges(self.after)  # noqa: SLF001


def _name(node: object) -> str:
    name = plain_id("a node's name", node)
    return name if isinstance(name, str) else str(name)


def _reject_misread(nodes: object) -> None:
    reject_single_address("nodes", nodes)
    reject_weights("nodes", nodes, "for weights, use ConsistentHashPartitioner(nodes, weights=...)")


def _range_point(key: AnyKey, boundaries: Sequence[AnyKey]) -> bytes:
    """Return bytes that sort as the key does. As text, 10 would come before 9."""
    text = key_bytes(key)
    if boundaries and isinstance(key, int) != isinstance(boundaries[0], int):
        raise TypeError(
            f"{key!r} cannot be compared with the boundary {boundaries[0]!r}: "
            "use integers for all keys and boundaries, or for none"
        )
    if not isinstance(key, int):
        return text
    return (integer("a key", int(key), -(1 << 128), 1 << 128) + (1 << 128)).to_bytes(17)


def _distinct[Node: NodeId](nodes: Iterable[Node]) -> tuple[Node, ...]:
    names = tuple(collection("nodes", nodes))
    integer("the number of nodes", len(names), high=SLOTS)
    if len({_name(name) for name in names}) < len(names):
        raise ValueError("nodes must have distinct names")
    return names


def _ordered[Node: NodeId](nodes: Iterable[Node]) -> tuple[Node, ...]:
    if isinstance(nodes, set | frozenset):
        raise TypeError("nodes must be a list, because the order of a set differs between processes")
    return _distinct(nodes)


class _Partitioner[Node: NodeId](Subclassable):
    """A change replaces attributes and never alters their values, so a shallow copy is a snapshot."""

    _nodes: tuple[Node, ...]

    def __init__(self, *layout: Any) -> None:
        self._lock = CopyableLock()
        self._place(*layout)
        reject_weighted_pairs("nodes", self._nodes)

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The current nodes."""
        return self._nodes

    def owner(self, key: AnyKey) -> Node:
        """Return the node that stores a key."""
        raise NotImplementedError

    def remove_node(self, node: Node) -> Rebalance[Self]:
        """Remove a node, and return what moves. Raises `ValueError` for an unknown node or the only one."""
        with self._lock:
            names = [_name(each) for each in self._nodes]
            if _name(node) not in names:
                raise ValueError(f"{node!r} is not one of the nodes")
            if len(names) == 1:
                raise ValueError(f"{node!r} is the only node: add another before you remove it")
            return self._remove(names.index(_name(node)))

    def _remove(self, index: int) -> Rebalance[Self]:
        return self._change(self._nodes[:index] + self._nodes[index + 1 :])

    def _change(self, *layout: Any) -> Rebalance[Self]:
        before = copy.copy(self)
        self._place(*layout)
        return Rebalance(before, copy.copy(self))

    def _place(self, *layout: Any) -> None:
        """Check the constructor's arguments, and then adopt them."""
        raise NotImplementedError

    def __repr__(self) -> str:
        return f"{type(self).__name__}({list(self._nodes)})"


class _ShardMap[Node: NodeId](_Partitioner[Node]):
    _shards: Shards
    _edges: dict[bytes | None, Any]
    """How a `RangeMove` shows each shard's start, and under None the end of the last shard."""

    def owner(self, key: AnyKey) -> Node:
        """Return the node that stores a key."""
        with self._lock:
            return self._nodes[self._shards.group_of(self._encoded_key(key))]

    def _encoded_key(self, key: AnyKey) -> bytes:
        return key_bytes(key)

    def _owner_of_point(self, point: bytes) -> Node:
        return self._nodes[bisect_right(self._shards.starts, point) - 1]

    def _moved_ranges(self, after: _ShardMap[Node]) -> list[RangeMove[Node]]:
        edges, starts = self._edges | after._edges, sorted({*self._shards.starts, *after._shards.starts})
        moves = (
            RangeMove(edges[start], edges[end], self._owner_of_point(start), after._owner_of_point(start))
            for start, end in zip(starts, [*starts[1:], None], strict=True)
        )
        return [move for move in moves if move.source != move.target]


class RangePartitioner[Node: NodeId = str](_ShardMap[Node]):
    """Gives each node a range of keys in byte order. Each boundary is the first key of the next node.

    With integers as boundaries, the keys are integers in numeric order.

    The range of a removed node goes to the node before it, or from the first node to the second.
    """

    def __init__(self, nodes: Iterable[Node], boundaries: Iterable[AnyKey]) -> None:
        _reject_misread(nodes)
        if isinstance(boundaries, Mapping):
            raise TypeError("the values in boundaries would be ignored: pass a list of keys")
        super().__init__(nodes, boundaries)

    @property
    def boundaries(self) -> tuple[Any, ...]:
        """The first key of each node but the first."""
        return self._boundaries

    def add_node(self, node: Node, boundary: AnyKey) -> Rebalance[Self]:
        """Split the range that contains `boundary`, give `node` its upper part, and return what moves.

        Raises `ValueError` if the node or the boundary exists.
        """
        with self._lock:
            if self._encoded_key(boundary) in self._shards.starts:
                raise ValueError(f"a range already starts at {boundary!r}")
            index = self._shards.group_of(self._encoded_key(boundary))
            nodes, boundaries = list(self._nodes), list(self._boundaries)
            nodes.insert(index + 1, node)
            boundaries.insert(index, boundary)
            return self._change(nodes, boundaries)

    def _encoded_key(self, key: AnyKey) -> bytes:
        return _range_point(key, self._boundaries)

    def _remove(self, index: int) -> Rebalance[Self]:
        nodes, boundaries = list(self._nodes), list(self._boundaries)
        del nodes[index], boundaries[max(0, index - 1)]
        return self._change(nodes, boundaries)

    def _place(self, *layout: Any) -> None:
        nodes, boundaries = _ordered(layout[0]), tuple(collection("boundaries", layout[1]))
        starts = [_range_point(each, boundaries) for each in boundaries]
        if len(starts) != len(nodes) - 1:
            raise ValueError(
                f"the number of boundaries must be {len(nodes) - 1}, one less than that of nodes"
            )
        if any(low >= high for low, high in pairwise([b"", *starts])):
            raise ValueError("boundaries must be non-empty keys in ascending order")
        self._nodes, self._shards = nodes, initial_shards(RANGE, range(len(nodes)), starts)
        self._boundaries: tuple[Any, ...] = boundaries
        self._edges = {b"": None, None: None, **dict(zip(starts, boundaries, strict=True))}

    def __repr__(self) -> str:
        with self._lock:
            return f"{type(self).__name__}({list(self._nodes)}, {list(self._boundaries)})"


class HashPartitioner[Node: NodeId = str](_ShardMap[Node]):
    """Divides Redis Cluster's hash slots evenly. Keys with the same `{hash tag}` share a node.

    A change of nodes divides the slots again, so keys also move between the nodes that stay.
    """

    def __init__(self, nodes: Iterable[Node]) -> None:
        _reject_misread(nodes)
        super().__init__(nodes)

    def add_node(self, node: Node) -> Rebalance[Self]:
        """Add a node after the others, and return what moves. Raises `ValueError` if it exists."""
        with self._lock:
            return self._change([*self._nodes, node])

    def _place(self, *layout: Any) -> None:
        self._nodes = _ordered(layout[0])
        self._shards = initial_shards(HASH, range(len(self._nodes)))
        self._edges = {None: SLOTS, **{start: int.from_bytes(start) for start in self._shards.starts}}


class ConsistentHashPartitioner[Node: NodeId = str](_Partitioner[Node]):
    """Rendezvous hashing (Thaler and Ravishankar 1998): adding or removing a node moves only its own keys.

    The order of `nodes` does not matter. A lookup takes one hash for each node. A node's share of the keys is
    proportional to its number in `weights`, a mapping or a list. A weight is above 0, and 1 by default.
    """

    _nodes_and_weights: tuple[dict[int, Node], dict[str, float]] | None = None
    """The nodes by hash, and the weights other than 1 by name. As one value, it needs no lock to be read."""

    def __init__(
        self, nodes: Iterable[Node], *, weights: Mapping[Node, float] | Iterable[float] | None = None
    ) -> None:
        weighted = with_weights("nodes", nodes, weights)
        if not isinstance(nodes, Mapping) or weighted != list(nodes.items()):
            _reject_misread(nodes)
        super().__init__([node for node, _ in weighted], {_name(node): weight for node, weight in weighted})

    def owner(self, key: AnyKey) -> Node:
        """Return the node that stores a key."""
        return self.replicas(key, 1)[0]

    def replicas(self, key: AnyKey, count: int) -> list[Node]:
        """Return `count` distinct nodes for a key, beginning with its owner."""
        nodes, weights = self._weighted_layout()
        integer("count", count, high=len(nodes))
        data = key_bytes(key)
        order = list(preference(data, list(nodes)))
        if weights:  # The sort is stable, so nodes of equal weight keep their order.
            order.sort(key=lambda each: _distance(data, each) / weights.get(_name(nodes[each]), 1))
        return [nodes[each] for each in order[:count]]

    def add_node(self, node: Node, *, weight: float = 1) -> Rebalance[Self]:
        """Add a node, and return what moves. Raises `ValueError` if it exists."""
        with self._lock:
            _, weights = self._weighted_layout()
            return self._change([*self._nodes, node], {**weights, _name(node): weight})

    def _weighted_layout(self) -> tuple[dict[int, Node], dict[str, float]]:
        return self._nodes_and_weights or (self._nodes_by_hash, {})  # An earlier release's pickle has none.

    def _place(self, *layout: Any) -> None:
        nodes = _distinct(layout[0])
        given = layout[1] if len(layout) > 1 else self._weighted_layout()[1]
        weights = {name: number("a weight", given.get(name, 1)) for name in map(_name, nodes)}
        if not all(weights.values()):
            raise ValueError("a weight must be above 0: leave out a node that is to have no keys")
        self._nodes_by_hash: dict[int, Node] = {
            xxh3_64_intdigest(_name(node).encode()): node for node in nodes
        }
        self._nodes = nodes
        weights = {name: weight for name, weight in weights.items() if weight != 1}
        self._nodes_and_weights = self._nodes_by_hash, weights

    def __repr__(self) -> str:
        nodes, weights = self._weighted_layout()
        if not weights:
            return super().__repr__()
        listed = [weights.get(_name(node), 1) for node in nodes.values()]
        return f"{type(self).__name__}({list(nodes.values())}, weights={listed})"


def _distance(key: bytes, node_hash: int) -> float:
    """Turn the hash by which `preference` ranks a node into an exponential variate.

    If each is divided by a weight, the chance of being the least is proportional to that weight.
    """
    return -math.log((xxh3_64_intdigest(key, seed=node_hash) + 1) / (1 << 64))
