"""The stored form of a large CRDT collection, in which a command reads and writes only its own elements.

The key's record is a `Header` with the roots of B-trees:

- The cells of all elements, in the order of the elements' hashes.
- The tombstones among them, each with the number of the edit that last changed it.
- The live elements as an ordinary `Value`, which the ordinary command handlers read.

This form never leaves its replica. Peers get maps of cells (see `cells`), and any subset of a key's cells is
a valid delta. So replicas need not agree on which keys are paged.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import msgspec
from msgspec.structs import replace

from comity.store.crdt import cell
from comity.store.crdt.cell import Entries
from comity.store.crdt.cell_change import Change
from comity.store.crdt.cells import OWN_CELL_NAME, Cells, count_tombstones, element_bytes, element_cell_name
from comity.store.crdt.changes import Changes
from comity.store.types.elements import HASH_BYTES, member_key
from comity.store.types.sorted_sets.order import score_of
from comity.store.values.logged_rows import LoggedRows
from comity.store.values.tree import Tree, is_dense
from comity.store.values.value import (
    HASH,
    KINDS,
    REBUILD_RATIO,
    SORTED_SET,
    Kind,
    Value,
    decode_collection,
    new_value,
)

PAGED = b"\xc1"
"""The first byte of a paged state. msgpack never uses it, so no valid delta begins with it."""

SLICE_BYTES = 3
"""The elements whose hashes begin with the same bytes, this many, form a slice. It is transferred whole."""

MAX_BATCH_SPREAD = 4
"""Entries that lie further apart than this on average are faster to store one by one."""

_Edit = tuple[bytes, bytes | None, bytes | None]
"""An element's `member_key`, and its value before and after an edit. None means that it is absent."""


class Header(msgspec.Struct, array_like=True):
    """The record of a paged key."""

    own: bytes = b""
    """The key's own cell, encoded, or b"" if it has none."""
    edits: int = 0
    """The number of deltas merged so far."""
    live_bytes: int = 0
    """The total `element_bytes` of the live elements."""
    largest_bytes: int = 0
    """An upper bound on the `element_bytes` of one element."""
    tombstones: int = 0
    index: bytes = b""
    """The trees of the cells and of the tombstones, stored like the first two trees of a hash."""
    values: dict[int, bytes] = {}
    """The `Value.record` of each type that has live elements. Only concurrent writes create several."""

    @property
    def own_cell(self) -> Entries:
        return cell.decode(self.own) if self.own else {}


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Header).decode


def header_of(state: bytes) -> Header:
    """Decode a state that begins with `PAGED`."""
    return _decode(state[1:])


def _place_of(name: bytes) -> bytes:
    """Return the tree key of a cell: the element's `member_key`, and then the type number."""
    return member_key(name[1:]) + name[:1]


def _name_at(place: bytes) -> bytes:
    return place[-1:] + place[HASH_BYTES:-1]


def _with_value(entries: Entries, value: bytes) -> Entries:
    return {
        node: replace(entry, register=replace(entry.register, value=value)) if entry.register else entry
        for node, entry in entries.items()
    }


def _is_plain_field(place: bytes, entries: Entries) -> bool:
    """Return whether a cell is a hash field with one value. That is stored only once, in the `Value`."""
    return place[-1] == HASH.number and cell.lasting_string(entries) is not None


def _update(tree: Tree, changed: Mapping[bytes, Any]) -> None:
    """Store entries in a tree, and remove those whose value is None."""
    tree.remove_all([key for key, value in changed.items() if value is None])
    keys = sorted([key for key, value in changed.items() if value is not None])
    if len(keys) * MAX_BATCH_SPREAD >= len(tree):
        tree.put_sorted(keys, [changed[key] for key in keys] if tree.has_values else [])
    else:
        for key in keys:
            tree.put(key, changed[key])


class PagedCells(Mapping[bytes, Entries]):
    """The cells of a paged key. Iteration skips the tombstones of elements.

    The methods that return a state change rows in place, so that state must replace the stored one.
    """

    def __init__(self, rows: LoggedRows, header: Header) -> None:
        self.rows, self.header = rows, header
        self._values: dict[int, Value] = {}

    @cached_property
    def _index(self) -> Value:
        if self.header.index:
            return decode_collection(HASH.number, self.header.index, self.rows)
        index = new_value(HASH, self.rows)
        index.add_optional_trees()
        index.trees = index.trees[:2]
        return index

    def value(self, number: int) -> Value:
        """Return the live elements of the type with this number."""
        if number not in self._values:
            rows, record = self.rows, self.header.values.get(number)
            found = decode_collection(number, record, rows) if record else new_value(KINDS[number], rows)
            self._values[number] = found
        return self._values[number]

    def __getitem__(self, name: bytes) -> Entries:
        if name == OWN_CELL_NAME:
            return self.header.own_cell
        place = _place_of(name)
        stored = self._index.trees[0].get(place)
        if stored is None:
            raise KeyError(name)
        return self._decode_cell(place, stored)

    def __iter__(self) -> Iterator[bytes]:
        yield OWN_CELL_NAME
        for value in map(self.value, self.header.values):
            for places, _ in value.trees[0].spans():
                yield from [element_cell_name(value.kind, place[HASH_BYTES:]) for place in places]

    def __len__(self) -> int:
        return 1 + sum(len(self.value(number).trees[0]) for number in self.header.values)

    def _decode_cell(self, place: bytes, stored: bytes) -> Entries:
        entries = cell.decode(stored)
        if _is_plain_field(place, entries):
            return _with_value(entries, self.value(HASH.number).trees[0].get(place[:-1]))
        return entries

    def read_slices(self, first: int, max_bytes: float) -> tuple[Cells, int]:
        """Return about `max_bytes` of cells from the slice `first` on, and the next slice (0 at the end)."""
        tree, size, last = self._index.trees[0], 0, b""
        found = {OWN_CELL_NAME: self.header.own_cell} if self.header.own and not first else {}
        for span in tree.spans(tree.rank(first.to_bytes(SLICE_BYTES))):
            for place, stored in zip(*span, strict=True):
                if last and size >= max_bytes and not place.startswith(last):
                    return found, int.from_bytes(place[:SLICE_BYTES])
                entries = found[_name_at(place)] = self._decode_cell(place, stored)
                size += len(place) + len(stored) + len(cell.lasting_string(entries) or b"")
                last = place[:SLICE_BYTES]
        return found, 0

    def removal(self) -> Cells:
        """Return the delta that removes all elements, without reading their values."""
        tree = self._index.trees[0]
        if not is_dense(len(self), len(tree)):
            return {name: cell.removal_of(tree.get(_place_of(name))) for name in self if name}
        return {
            _name_at(place): delta
            for span in tree.spans()
            for place, stored in zip(*span, strict=True)
            if (delta := cell.removal_of(stored))
        }

    # -- writing

    def merge(self, delta: Cells) -> bytes:
        """Join a delta into the key, and return its new state."""
        header = self.header
        header.edits += 1
        if OWN_CELL_NAME in delta:
            header.own = cell.encode(cell.join(header.own_cell, delta[OWN_CELL_NAME]))
        if len(delta) > self.rows.max_inline_entries and self._removes_most(delta):
            delta = self._rebuild_without(delta)
        arrived = {_place_of(name): entries for name, entries in delta.items() if name != OWN_CELL_NAME}
        known = self._index.trees[0].lookup(sorted(arrived))
        stored: dict[bytes, bytes] = {}
        tombstones: dict[bytes, int | None] = {}
        edits: dict[int, list[_Edit]] = {}
        for place, entries in arrived.items():
            self.rows.step()
            before = self._decode_cell(place, known[place]) if place in known else {}
            after = cell.join(before, entries)
            if after == before:
                continue
            stored[place] = cell.encode(_with_value(after, b"") if _is_plain_field(place, after) else after)
            old, new = cell.content(before), cell.content(after)
            if new is None:
                tombstones[place] = header.edits
            elif before and old is None:
                tombstones[place] = None
            if old != new:
                edits.setdefault(place[-1], []).append((place[:-1], old, new))
        for number, some in edits.items():
            self._edit_value(self.value(number), some)
        return self._edit_index(stored, tombstones)

    def _removes_most(self, delta: Cells) -> bool:
        """Return whether a delta seems to remove so much that the trees are best built anew."""
        dead, alive = count_tombstones(delta)
        removed = min(dead, len(delta) - alive)
        return is_dense(removed, len(self._index.trees[0])) and removed >= REBUILD_RATIO * (
            len(self) - removed
        )

    def _rebuild_without(self, delta: Cells) -> Cells:
        """Apply a delta's removals of live elements in one pass, and return the rest of the delta."""
        header, index, rest = self.header, self._index, dict(delta)
        places, stored = index.trees[0].span_keys(), index.trees[0].span_values()
        earlier = dict(zip(index.trees[1].span_keys(), index.trees[1].span_values(), strict=True))
        dead: list[bytes] = []
        kept: dict[int, list[_Edit]] = {}
        for at, place in enumerate(places):
            if place in earlier:
                dead.append(place)
            elif (name := _name_at(place)) in rest and (
                after := cell.tombstone_after(stored[at], rest[name])
            ):
                stored[at] = after
                dead.append(place)
                del rest[name]
            else:
                data = cell.content(self._decode_cell(place, stored[at]))
                kept.setdefault(place[-1], []).append((place[:-1], None, data))
        self.erase()
        header.index, header.values, header.live_bytes, header.largest_bytes = b"", {}, 0, 0
        self._values.clear()
        del self._index
        self._index.fill((places, stored), (dead, [earlier.get(place, header.edits) for place in dead]))
        self.rows.growth_bytes += self._index.rows.content_bytes
        for number, some in kept.items():
            self._edit_value(self.value(number), some)
        return rest

    def _edit_value(self, value: Value, edits: list[_Edit]) -> None:
        header, held_bytes = self.header, value.rows.content_bytes
        for place, old, new in edits:
            size = element_bytes(place[HASH_BYTES:], new)
            header.live_bytes += size - element_bytes(place[HASH_BYTES:], old)
            header.largest_bytes = max(header.largest_bytes, size)
        if value.kind is SORTED_SET:
            _update(value.trees[0], {place: score_of(new) if new else None for place, _, new in edits})
            _update(value.trees[1], {old + place[HASH_BYTES:]: None for place, old, _ in edits if old})
            _update(value.trees[1], {new + place[HASH_BYTES:]: True for place, _, new in edits if new})
        else:
            _update(value.trees[0], {place: new for place, _, new in edits})
        self.rows.growth_bytes += value.rows.content_bytes - held_bytes
        if len(value.trees[0]):
            header.values[value.kind.number] = value.record()
        else:
            del header.values[value.kind.number]

    def _edit_index(
        self, stored: Mapping[bytes, bytes | None], tombstones: Mapping[bytes, int | None]
    ) -> bytes:
        header, index = self.header, self._index
        held_bytes = index.rows.content_bytes
        _update(index.trees[0], stored)
        if tombstones:
            _update(index.trees[1], tombstones)
        self.rows.growth_bytes += index.rows.content_bytes - held_bytes
        header.index, header.tombstones = index.record(), len(index.trees[1])
        return PAGED + _encode(header)

    def sweep(self, last_edit: int, cursor: bytes, limit: int) -> tuple[bytes | None, bytes]:
        """Implement `PagedLatticeSemantics.sweep`. A key that loses its last element is no longer paged."""
        tombstones = self._index.trees[1]
        start = tombstones.rank(cursor)
        following = tombstones.at(start + limit)[0] if start + limit < len(tombstones) else b""
        spans = tombstones.spans(start, start + limit)
        gone = {place: None for span in spans for place, edit in zip(*span, strict=True) if edit <= last_edit}
        state = self._edit_index(gone, gone)
        return state if len(self._index.trees[0]) else self.header.own or None, following

    def erase(self) -> None:
        """Delete all rows."""
        for value in (self._index, *map(self.value, self.header.values)):
            self.rows.growth_bytes -= value.rows.content_bytes
            if value.rows.collection_id:
                self.rows.delete_value(value.rows.collection_id)


class PagedChanges(Changes):
    """Pending writes to a paged key. It answers from the header what `Changes` finds by reading all cells."""

    cells: PagedCells
    _cleared: PagedCells | None = None
    """The stored cells, once all their elements are removed. `cells` then has no elements."""

    def change_for(self, name: bytes) -> Change:
        if self._cleared is not None and name and name not in self._change_by_cell:
            change = self._change_by_cell[name] = Change(self._cleared.get(name, {}), *self._write_context)
            change.remove()
        return super().change_for(name)

    def remove_elements(self) -> None:
        if self.cells.header.values:
            self._cleared, self.cells = self.cells, PagedCells(self.cells.rows, Header(self.cells.header.own))
        super().remove_elements()

    def delta(self) -> Cells:
        return super().delta() if self._cleared is None else {**self._cleared.removal(), **super().delta()}

    def _edits(self) -> list[tuple[bytes, bytes | None, bytes | None]]:
        """Return (cell name, old value, new value) for each element that the operation has accessed."""
        has_old = self._cleared is None
        return [
            (name, cell.content(change.original_entries) if has_old else None, cell.content(change.entries))
            for name, change in self._change_by_cell.items()
            if name != OWN_CELL_NAME
        ]

    def kind(self) -> Kind | None:
        growth = dict.fromkeys(self.cells.header.values, 0)
        for name, old, new in self._edits():
            growth[name[0]] = growth.get(name[0], 0) + (old is None) - (new is None)
        return next(
            (KINDS[each] for each in sorted(growth) if len(self.cells.value(each).trees[0]) + growth[each]),
            None,
        )

    def live_bytes(self) -> int:
        growth = [
            element_bytes(name[1:], new) - element_bytes(name[1:], old) for name, old, new in self._edits()
        ]
        return self.cells.header.live_bytes + sum(growth)

    def collection(self) -> Value | None:
        if self._edits():
            return super().collection()
        numbers = self.cells.header.values
        return self.cells.value(min(numbers)) if numbers else None
