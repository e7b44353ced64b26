"""Inspects an encoded value without the classes that it names."""

from collections.abc import Iterator
from functools import cached_property
from typing import Any

from msgspec import msgpack

from comity.blocks.replicated.values.classes import MAPPINGS

_NUMBERED = frozenset({"list", "set", "deque", "bytearray", "Random", "object", "encoded", *MAPPINGS})


class Tree:
    """The arrays and scalars of one encoded value."""

    def __init__(self, data: bytes) -> None:
        self.root: Any = msgpack.decode(data)
        self._defaults: dict[bytes, Tree] = {}

    @cached_property
    def _targets(self) -> list[Any]:
        return list(numbered(self.root))

    def resolve(self, node: Any) -> Any:
        """Return the target of a reference, and any other node itself."""
        return self._targets[node[1]] if type(node) is list and node[0] == "ref" else node

    def is_default(self, node: Any, default: bytes | None) -> bool:
        """Return whether a node equals an encoded default, whatever it shares with other nodes."""
        if default is None:
            return False
        if type(node) is not list:
            return msgpack.encode(node) == default
        if default not in self._defaults:
            self._defaults[default] = Tree(default)
        other = self._defaults[default]
        pairs, seen = [(node, other.root)], set()
        for left, right in pairs:  # It grows.
            ours, theirs = self.resolve(left), other.resolve(right)
            if (id(ours), id(theirs)) not in seen:
                seen.add((id(ours), id(theirs)))
                (label, parts), (their_label, their_parts) = split(ours), split(theirs)
                if len(parts) != len(their_parts) or msgpack.encode(label) != msgpack.encode(their_label):
                    return False
                pairs += zip(parts, their_parts, strict=True)
        return True


def split(node: Any) -> tuple[Any, list[Any]]:
    """Return a node without the values that it contains, and those values in their stored order."""
    match node:
        case ["object" | "frozen" | "namedtuple", *_, items]:
            return node[:-1], items
        case ["Random", state]:
            return node[:1], [state]
        case [tag, list(keys), list(items), *rest]:
            return [tag, *rest], keys + items
        case [tag, list(items), *rest]:
            return [tag, *rest], items
    return node, []


def numbered(node: Any) -> Iterator[Any]:
    """Yield the nodes that a reference can name, in the order of their numbers."""
    if type(node) is list:
        if node[0] in _NUMBERED:
            yield node
        for each in split(node)[1]:
            yield from numbered(each)
