"""Merkle trees, which locate the keys on which two replicas differ (Merkle 1987; Dynamo 4.7).

The leaves are equal ranges of the 64-bit key hashes, in the order of `Cells.walk`. A leaf is the XOR of its
keys' digests and an inner node the XOR of its children, so a write changes one node per level and a round
never rebuilds anything. Nodes are numbered as in a heap: 1 is the root, and i has children 2i and 2i+1.

There is one tree per replica set (`Group`). Two nodes compare the trees of the sets that contain both
(Dynamo: "the key ranges that they host in common").
"""

from collections.abc import Iterable

from comity.replica import NodeId

Group = tuple[NodeId, ...]
"""A replica set: the sorted nodes that replicate a key."""


class MerkleTree:
    """A sparse XOR Merkle tree. An absent node has hash 0, as does an empty range.

    Writes far outnumber comparisons, so changes accumulate at the leaves and propagate when `nodes` is read.
    """

    __slots__ = ("_changes", "_nodes", "depth")

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self._nodes: dict[int, int] = {}
        self._changes: dict[int, int] = {}
        """For each changed leaf, the XOR of the digests not yet applied to `_nodes`."""

    def toggle(self, position: int, digest: int) -> None:
        """XOR a digest into the leaf for key hash `position`. Toggling it again removes it."""
        leaf = (1 << self.depth) | (position >> (64 - self.depth))
        changes = self._changes
        changes[leaf] = changes.get(leaf, 0) ^ digest

    @property
    def nodes(self) -> dict[int, int]:
        """The nonzero hashes by node number, with all pending changes applied."""
        changes, self._changes = self._changes, {}
        nodes = self._nodes
        while changes:
            above: dict[int, int] = {}
            for node, digest in changes.items():
                value = nodes.get(node, 0) ^ digest
                if value:
                    nodes[node] = value
                else:
                    nodes.pop(node, None)
                if node > 1:
                    above[node >> 1] = above.get(node >> 1, 0) ^ digest
            changes = above
        return nodes


class Forest:
    """One Merkle tree for each replica set that this node belongs to."""

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self.trees: dict[Group, MerkleTree] = {}

    def toggle(self, group: Group, position: int, digest: int) -> None:
        """XOR a key's digest into the tree of the replica set `group`."""
        tree = self.trees.get(group)
        if tree is None:
            tree = self.trees[group] = MerkleTree(self.depth)
        tree.toggle(position, digest)

    def trees_shared_with(self, peer: NodeId) -> list[MerkleTree]:
        """Return the trees of the replica sets that include `peer`."""
        return [tree for group, tree in self.trees.items() if peer in group]

    def hashes(self, peer: NodeId, nodes: Iterable[int]) -> list[int]:
        """Return the hashes of the given tree nodes, combined over all trees shared with `peer`."""
        trees = [tree.nodes for tree in self.trees_shared_with(peer)]
        found = []
        for node in nodes:
            value = 0
            for tree in trees:
                value ^= tree.get(node, 0)
            found.append(value)
        return found

    def is_leaf(self, node: int) -> bool:
        return node >> self.depth == 1

    def descendants(self, node: int, levels: int) -> list[int]:
        """Return the descendants of `node` that are `levels` below it, or its leaves if those come first."""
        levels = min(levels, self.depth + 1 - node.bit_length())
        return list(range(node << levels, (node + 1) << levels))

    def hash_range_of(self, leaf: int) -> tuple[int, int]:
        """Return the first and last key hash that a leaf covers."""
        width = 64 - self.depth
        first = (leaf - (1 << self.depth)) << width
        return first, first + (1 << width) - 1

    def content(self) -> dict[Group, dict[int, int]]:
        """Return the node hashes of every non-empty tree."""
        return {group: nodes for group, tree in self.trees.items() if (nodes := tree.nodes)}
