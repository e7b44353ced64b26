"""B-trees of which only some nodes have been fetched, from another group or an external backend.

A run that meets a missing node is discarded, and repeated after a fetch. It continues as far as it can, so
that one fetch brings the nodes of many elements.
"""

from collections.abc import Callable
from typing import Any

from comity.store.errors import CommandError
from comity.store.values.node import Node
from comity.store.values.rows import SHARED_EPOCH
from comity.store.values.tree import Tree

NOT_FETCHED = b"ERR a part of the value has not been fetched"
"""No client sees this error: a speculative run that needed an unfetched row is discarded."""
MAX_SKIPPED_EDITS = 1000
"""Without a limit, a script that waits for the effect of its edits would loop forever."""


class _NotFetched(CommandError):
    """An edit has reached a `Placeholder`."""


class Placeholder(Node):
    """Stands for a row that was not fetched. It reads as an empty leaf, and cannot be changed or merged."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__([], [], None, SHARED_EPOCH)

    @property
    def own_entry_count(self) -> int:
        raise _NotFetched(NOT_FETCHED)

    def copy(self, epoch: int) -> Node:
        raise _NotFetched(NOT_FETCHED)


class PartialTree(Tree):
    """A tree that skips an edit of one entry if it reaches a `Placeholder`. Other edits end the command."""

    _skipped_edits = 0

    def _edit_or_skip(self, edit: Callable[..., Any], *args: object) -> Any:
        try:
            return edit(*args)
        except _NotFetched:
            self._skipped_edits += 1
            if self._skipped_edits > MAX_SKIPPED_EDITS:
                raise
            return None

    def put(self, key: bytes, value: Any = None) -> Any:
        return self._edit_or_skip(super().put, key, value)

    def add(self, key: bytes) -> None:
        self._edit_or_skip(super().add, key)

    def move(self, old: bytes, new: bytes) -> None:
        self.drop(old)
        self.add(new)

    def drop(self, key: bytes) -> None:
        self._edit_or_skip(super().drop, key)

    def set(self, position: int, value: Any) -> None:
        self._edit_or_skip(super().set, position, value)

    def cut(self, start: int, stop: int) -> None:
        length, skipped = len(self), self._skipped_edits
        if stop != start + 1:
            super().cut(start, stop)
            return
        self._edit_or_skip(super().cut, start, stop)
        if self._skipped_edits > skipped and len(self) == length:  # Later random positions depend on it.
            self._adjust_counts([(self.root, self.root.child_at(start)[0])], -1)

    def at(self, position: int) -> tuple[bytes, Any]:
        """Return an empty value for a missing entry, because None would end a transaction."""
        key, value = super().at(position)
        return key, b"" if self.has_values and not key and value is None else value
