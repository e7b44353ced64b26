"""Delta mutators: how a client's writes change the CRDT entries of a key.

All writes of one operation share a dot (node ID and write counter), and only their combined delta is
published, so intermediate states need not be monotonic.
"""

from comity.store.crdt.cell import content, expiry_ms
from comity.store.crdt.cell_change import Change
from comity.store.crdt.cells import OWN_CELL_NAME, Cells, element_bytes, elements, kind_of, value_of
from comity.store.values.value import Kind, Value


class Changes:
    """One operation's pending writes to a key. Each cell (the CRDT of the key itself or of one collection
    element) gets a `Change` on first access.
    """

    __slots__ = ("_change_by_cell", "_write_context", "cells", "is_copy", "now_ms")

    def __init__(self, cells: Cells, node: int, counter: int, stamp: int, now_ms: int) -> None:
        self.cells = cells
        """The key's CRDT state before any of these writes."""
        self.now_ms = now_ms
        self.is_copy = False
        """Whether the writes copy a collection from elsewhere, so that no size limit applies."""
        self._write_context = (node, counter, stamp, now_ms)
        self._change_by_cell: dict[bytes, Change] = {}

    def change_for(self, name: bytes) -> Change:
        """Return the pending change to one part of the key (its own value, or the element `name`), creating
        it if needed.
        """
        change = self._change_by_cell.get(name)
        if change is None:
            change = self._change_by_cell[name] = Change(self.cells.get(name, {}), *self._write_context)
        return change

    def current_cells(self) -> Cells:
        """Return the key's CRDT state with the pending writes applied."""
        return {**self.cells, **{name: change.entries for name, change in self._change_by_cell.items()}}

    def kind(self) -> Kind | None:
        """Return the type that clients see for the live elements, or None if there are none."""
        return kind_of(self.current_cells())

    def live_bytes(self) -> int:
        """Return the total `element_bytes` of the live elements."""
        found = self.current_cells()
        return sum([element_bytes(name[1:], content(entries)) for name, entries in found.items() if name])

    def collection(self) -> Value | None:
        """Return the live elements of the type that clients see, for reading only."""
        kind = self.kind()
        return None if kind is None else value_of(kind, dict(elements(self.current_cells(), kind)))

    def visible(self) -> tuple[bytes | Value, int] | None:
        """Return (value, expiry time) as clients see it now, or None for no key."""
        own = self.change_for(OWN_CELL_NAME).entries
        expires_ms = expiry_ms(own)
        if 0 < expires_ms <= self.now_ms:
            return None
        string = content(own)
        data = self.collection() if string is None else string
        return None if data is None else (data, expires_ms)

    def remove_elements(self) -> None:
        """Remove all observed writes to the key's elements."""
        for name in filter(None, (*self.cells, *self._change_by_cell)):
            self.change_for(name).remove()

    def remove(self) -> None:
        """Remove all observed writes to the key and to each of its elements."""
        self.change_for(OWN_CELL_NAME).remove()
        self.remove_elements()

    def delta(self) -> Cells:
        """Return the changed entries as a delta that any replica can join."""
        deltas = {name: change.delta() for name, change in self._change_by_cell.items()}
        return {name: delta for name, delta in deltas.items() if delta}
