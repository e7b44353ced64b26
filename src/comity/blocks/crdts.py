"""The conflict-free replicated data types of `gossip` keyspaces (Almeida, Shoker and Baquero 2018).

As in a keyspace, a counter or a register is one cell of `comity.store.crdt.cell`, and a collection has a cell
for each element.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

import msgspec

from comity.blocks._arguments import integer, text_bytes
from comity.clocks import HybridTime
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN
from comity.store.crdt import cell, cells
from comity.store.crdt.cells import OWN_CELL_NAME
from comity.store.crdt.changes import Change
from comity.store.errors import CommandError

__all__ = ["LWWRegister", "ORMap", "ORSet", "PNCounter"]


class _Replica:
    _TAG: ClassVar[str]
    """The name of the type in an encoded state."""

    def __init__(self, node: int) -> None:
        """Create an empty replica with a unique, positive ID.

        A replica may reuse its ID after a restart only if it first merges its own latest state.
        """
        self._node = integer("node", node, high=INTEGER_MAX)
        self._cells: dict[bytes, cell.Entries] = {}

    def state(self) -> bytes:
        """Return the whole state, to store or to send to another replica."""
        encoded = {name: cell.encode(self._cells[name]) for name in sorted(self._cells)}
        return msgspec.msgpack.encode((self._TAG, encoded))

    def merge(self, state: bytes) -> None:
        """Merge a replica's `state()`, in any order and any number of times.

        Raises `ValueError`, and changes nothing, if the state is malformed or of another type.
        """
        if not isinstance(state, bytes):
            raise TypeError(f"merge takes the bytes that state() returns, not {type(state).__name__}")
        try:
            tag, encoded = msgspec.msgpack.decode(state, type=tuple[str, dict[bytes, bytes]])
            arrived = {name: cell.decode(each) for name, each in encoded.items()}
        except (msgspec.DecodeError, ValueError) as error:
            raise ValueError(f"the state is malformed: {error}") from None
        if tag != self._TAG:
            raise ValueError(f"cannot merge a {tag} into a {self._TAG}")
        self._cells = dict(cells.join(self._cells, arrived))

    @contextmanager
    def _change(self, name: bytes = OWN_CELL_NAME) -> Iterator[Change]:
        entries = self._cells.get(name, {})
        # No tombstone is ever dropped, so the cell itself tells the last dot of this node.
        last_dot = entries[self._node].last // 2 if self._node in entries else 0
        stamp = HybridTime().tick(time.time_ns()).pack()
        change = Change(entries, self._node, last_dot + 1, stamp, now_ms=0)
        yield change
        if change.entries:
            self._cells[name] = change.entries

    def _contents(self) -> dict[str, str]:
        found = ((name, cell.content(entries)) for name, entries in sorted(self._cells.items()))
        return {name.decode(): data.decode() for name, data in found if data is not None}


class PNCounter(_Replica):
    """A counter whose concurrent increments and decrements add up."""

    _TAG = "counter"

    @property
    def value(self) -> int:
        """The sum of the increments that this replica has seen."""
        return int(self._contents().get("", 0))

    def increment(self, amount: int = 1) -> None:
        """Add `amount`, which may be negative. Raises `OverflowError` if this node's sum exceeds 64 bits."""
        try:
            with self._change() as change:
                change.increment(integer("amount", amount, INTEGER_MIN, INTEGER_MAX))
        except CommandError:
            raise OverflowError("the sum of this replica's increments would exceed 64 bits") from None


class LWWRegister(_Replica):
    """A string. A write replaces those it has seen, and the system clocks order concurrent writes."""

    _TAG = "register"

    @property
    def value(self) -> str | None:
        """The winning value, or None before the first write."""
        return self._contents().get("")

    def set(self, value: str) -> None:
        """Write a value."""
        with self._change() as change:
            change.overwrite(text_bytes("value", value), expires_ms=0)


class ORSet(_Replica):
    """An observed-remove set of strings: an addition survives a concurrent removal."""

    _TAG = "set"

    @property
    def value(self) -> frozenset[str]:
        """The current elements."""
        return frozenset(self._contents())

    def add(self, element: str) -> None:
        """Add an element."""
        with self._change(text_bytes("element", element)) as change:
            change.overwrite(b"", expires_ms=0)

    def discard(self, element: str) -> None:
        """Undo the additions of an element that this replica has seen."""
        with self._change(text_bytes("element", element)) as change:
            change.remove()


class ORMap(_Replica):
    """A map of strings, whose keys merge like an `ORSet` and whose values merge like an `LWWRegister`."""

    _TAG = "map"

    @property
    def value(self) -> dict[str, str]:
        """A copy of the current items."""
        return self._contents()

    def set(self, key: str, value: str) -> None:
        """Write a key's value."""
        with self._change(text_bytes("key", key)) as change:
            change.overwrite(text_bytes("value", value), expires_ms=0)

    def discard(self, key: str) -> None:
        """Undo the writes to a key that this replica has seen."""
        with self._change(text_bytes("key", key)) as change:
            change.remove()
