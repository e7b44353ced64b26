"""Records the edits of a large value, so that a copy in another group can be updated with only those.

A journal is local to one node and is not part of the replicated state. Trees report to it while it is
registered in `Rows.journals` under the number of their value.
"""

from enum import IntEnum
from typing import Any, NamedTuple

SPARE_EDITS = 4096
"""A journal overflows once it has counted this many more edits than its collection had elements. Beyond that,
copying the collection is cheaper.
"""


class Action(IntEnum):
    """What an edit does. The numbers are stored in the log."""

    PUT = 0
    REMOVE = 1
    INSERT = 2
    REPLACE = 3
    CUT = 4
    """The removal of a run of consecutive list elements."""


class Edit(NamedTuple):
    """One change to a tree. PUT and REMOVE address a key; the other actions address a position in a list."""

    action: Action
    tree: int
    """The index of the tree within its collection."""
    key: bytes
    number: int
    """The position in a list, or the expiry time of a hash field in Unix milliseconds (0 for none)."""
    value: Any
    """The element, or the number of elements that CUT removes."""


class Journal:
    """The edits of one collection since they were last sent to its copy."""

    __slots__ = ("changed_keys", "copied_elements", "edit_count", "edits", "max_edits")

    def __init__(self, elements: int, copied: int) -> None:
        self.copied_elements = copied
        """For a list, the number of leading elements that the copy has once `edits` are applied to it."""
        self.reset(elements)

    def reset(self, elements: int) -> None:
        """Forget the recorded edits. `elements` is the collection's current size, which sets the overflow
        limit.
        """
        self.changed_keys: dict[tuple[int, bytes], None] = {}
        """The (tree, key) pairs that changed. Their current state is read when they are sent."""
        self.edits: list[Edit] = []
        """The edits, in order, to the part of a list that has already been copied."""
        self.edit_count = 0
        """The number of edits since the last reset, including those to elements that have not been copied
        yet.
        """
        self.max_edits = elements + SPARE_EDITS

    @property
    def overflowed(self) -> bool:
        """Whether edits were dropped, so that the value must be copied again."""
        return self.edit_count > self.max_edits

    def invalidate(self) -> None:
        """Drop all edits, and record no more until `reset`."""
        self.edit_count = self.max_edits + 1
        self.changed_keys, self.edits = {}, []

    def _count_edits(self, count: int) -> bool:
        """Add `count` to the number of edits, and return False if the journal has overflowed."""
        self.edit_count += count
        if self.overflowed:
            self.invalidate()
        return not self.overflowed

    def keys_changed(self, tree: int, keys: list[bytes]) -> None:
        """Record that these keys were added, replaced or removed."""
        if self._count_edits(len(keys)):
            self.changed_keys.update({(tree, key): None for key in keys})

    def list_changed(self, action: Action, position: int, value: Any) -> None:
        """Record an edit of a list, unless it is beyond the part copied so far: later chunks will include
        those elements.
        """
        if not self._count_edits(1):
            return
        if action is Action.INSERT:
            if position > self.copied_elements:
                return
            self.copied_elements += 1
        elif position >= self.copied_elements:
            return
        elif action is Action.CUT:
            value = min(value, self.copied_elements - position)
            self.copied_elements -= value
        self.edits.append(Edit(action, 0, b"", position, value))
