"""The shape of a B-tree: how nodes are split, merged and bulk-loaded to stay within their size limits."""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from comity.store.values.node import Node
from comity.store.values.packing import PackedList
from comity.store.values.rows import Rows, ValueRows, compact

MAX_LEAF_BYTES = 8 << 10
"""The size limit of a leaf that has more than one entry. It does not apply if splitting is disabled."""

Path = list[tuple[Node, int]]
"""The (inner node, child index) pairs from the root down to a leaf."""


def split(nodes: ValueRows, path: Path, node: Node, at: int) -> Node:
    """Split a node if it has become too large by growing at index `at`, and then its ancestors as needed.
    Return the root.
    """
    rows, root = nodes.rows, path[0][0] if path else node
    limit = rows.leaf_entries if path else rows.max_inline_entries
    while not fits(node, limit):
        inner = node.counts is not None
        full = rows.inner_entries if inner else rows.leaf_entries
        if not path:
            below = nodes.add(node)
            root = Node([b""] if node.keys else [], [below], [node.entry_count], rows.epoch)
            path.append((root, 0))
        parent, place = path.pop()
        assert parent.counts is not None
        for cut in reversed(split_points(node.own_entry_count, at, full)):
            right = node.split(cut)
            separator = b""
            if right.keys:
                separator = right.keys[0] if inner else separator_key(node.keys[-1], right.keys[0])
                parent.keys.insert(place + 1, separator)
                if inner:
                    right.size -= len(separator)
                    right.keys[0] = b""
            parent.values.insert(place + 1, nodes.add(right))
            moved = right.entry_count
            parent.counts[place] -= moved
            parent.counts.insert(place + 1, moved)
            parent.size += len(separator) + 8
        node, at, limit = parent, place + 1, rows.inner_entries
    return root


def split_off(nodes: ValueRows, path: Path, leaf: Node, value: bytes, left: bool) -> Node:
    """Give `value` a leaf of its own beside `leaf`, the full first or last leaf of a sequence, and return the
    root. `split` would leave the same nodes, but would copy the entries. The counts must include `value`.
    """
    rows, root, moved = nodes.rows, path[0][0], [value]
    if left:  # As in any split, the left half keeps its row.
        moved, leaf.values = leaf.values, moved
    right = Node([], moved, None, rows.epoch, sum(map(len, moved)))
    leaf.size += len(value) - right.size
    parent, place = path.pop()
    assert parent.counts is not None
    parent.values.insert(place + 1, nodes.add(right))
    parent.counts[place : place + 1] = len(leaf.values), len(moved)
    parent.size += 8
    return split(nodes, path, parent, place + 1) if 0 < rows.inner_entries < len(parent.values) else root


def rebalance(rows: Rows, path: Path, leaf: Node) -> Node:
    """Merge or remove a leaf below the root if it has become small, and then its ancestors as needed. Return
    the root.
    """
    root, node, few = path[0][0], leaf, rows.min_leaf_entries
    while path and node.own_entry_count < few:
        node, place = path.pop()
        if not _merge_or_remove_child(rows, node, place):
            return root
        few = rows.inner_entries // 4
    return shortened(rows, root)


def rebalance_children(rows: Rows, parent: Node, start: int, stop: int) -> None:
    """Remove the empty ones among the children [start, stop) of a writable node, and merge the small ones."""
    counts = parent.counts
    assert counts is not None
    for place in reversed(range(start, stop)):
        if not counts[place]:
            _merge_or_remove_child(rows, parent, place)
            stop -= 1
    for place in reversed(range(start, stop)):
        if counts[place] < rows.min_leaf_entries or (
            counts[place] > rows.leaf_entries
            and (child := rows.load(parent.values[place])).counts is not None
            and len(child.values) < rows.inner_entries // 4
        ):
            _merge_or_remove_child(rows, parent, place)


def shortened(rows: Rows, root: Node) -> Node:
    """Return the root of a tree without the top levels that have fewer than two children."""
    while root.counts is not None and len(root.counts) < 2:
        if not root.counts:
            return Node([], [], None, rows.epoch, 0)
        number = root.values[0]
        root = rows.load_for_update(number)
        rows.drop(number)
    return root


def _merge_or_remove_child(rows: Rows, parent: Node, place: int) -> bool:
    """Remove an empty child, or merge a small one with a sibling. Return True if the parent may shrink."""
    values, counts, keys = parent.values, parent.counts, parent.keys
    assert counts is not None
    if counts[place]:
        if len(values) == 1:
            return True  # There is no sibling, but the parent itself may be merged.
        place = max(1, place)
        one, other = rows.load(values[place - 1]), rows.load(values[place])
        limit = rows.leaf_entries if one.counts is None else rows.inner_entries
        count = one.own_entry_count + other.own_entry_count
        if count > limit // 2 or one.size + other.size > MAX_LEAF_BYTES:
            return False
        rows.load_for_update(values[place - 1]).merge_right_sibling(other, keys[place] if keys else b"")
        counts[place - 1] += counts[place]
    rows.drop(values.pop(place))
    del counts[place]
    parent.size -= 8
    if keys:
        parent.size -= len(keys.pop(place))
        if keys and not place:
            parent.size -= len(keys[0])
            keys[0] = b""
    return True


def build(nodes: ValueRows, keys: list[bytes], values: list[Any] | PackedList[bytes]) -> Node:
    """Return the root of a new tree of sorted entries, whose nodes are about three quarters full."""
    rows, count = nodes.rows, len(keys) or len(values)
    if not 0 < rows.max_inline_entries < count:
        root = Node(keys, list(values), None, rows.epoch)
        if fits(root, rows.max_inline_entries):
            nodes.content_bytes += root.size
            return root
    level: list[Node] = []
    separators, last_key, encodes = [b""], b"", rows.is_worth_encoding(count)
    step, rest = rows.leaf_entries - rows.leaf_entries // 4, iter(values)
    for at in range(0, count, step):
        for leaf in _split_by_size(Node(keys[at : at + step], list(islice(rest, step)), None, rows.epoch)):
            if keys:
                if level:
                    separators.append(separator_key(last_key, leaf.keys[0]))
                last_key = leaf.keys[-1]
            nodes.content_bytes += leaf.size
            level.append(compact(leaf) if encodes else leaf)
    step = rows.inner_entries - rows.inner_entries // 4
    while len(level) > 1:
        starts = range(0, len(level), step)
        groups = [(separators[at : at + step], level[at : at + step]) for at in starts]
        separators = [group[0][0] for group in groups if group[0]]
        level = [
            Node(
                [b"", *below[1:]] if keys else [],
                [nodes.add(node) for node in children],
                [node.entry_count for node in children],
                rows.epoch,
            )
            for below, children in groups
        ]
    return level[0]


def fits(node: Node, limit: int) -> bool:
    """Return True if a node is within `limit` entries and the leaf size limit, or if `limit` is 0."""
    count = node.own_entry_count
    return not limit or (
        count <= limit and (node.size <= MAX_LEAF_BYTES or node.counts is not None or count < 2)
    )


def split_points(count: int, at: int, full: int) -> Sequence[int]:
    """Return the indexes at which to split a node of `count` entries that grew at index `at`.

    Growth at one end is likely to continue there, so in that case the other parts are left full.
    """
    if at == 0:
        return range(1, count, full)
    if at == count - 1:
        return range(full, count, full) or (at,)
    step = (count + 1) // 2 if count <= 2 * full else full - full // 4
    return range(step, count, step)


def _split_by_size(leaf: Node) -> Iterator[Node]:
    """Yield a leaf, halved repeatedly until each part is within the size limit."""
    if leaf.own_entry_count > 1 and leaf.size > MAX_LEAF_BYTES:
        right = leaf.split(leaf.own_entry_count // 2)
        yield from _split_by_size(leaf)
        yield from _split_by_size(right)
    else:
        yield leaf


def separator_key(left: bytes, right: bytes) -> bytes:
    """Return the shortest key that is greater than `left` and not greater than `right`."""
    length = min(len(left), len(right))
    differing_bits = (int.from_bytes(left[:length]) ^ int.from_bytes(right[:length])).bit_length()
    common = length - (differing_bits + 7) // 8
    return right[: common + 1]
