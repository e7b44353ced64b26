"""The CRDT state of a key: a map of cells, each a register-and-counter CRDT (see the module `cell`).

The key's own cell holds its string or counter and its expiry time. There is one more cell per collection
element, named by type and element, which holds a set member, a hash field's value or counter, or a sorted set
member's score. So each element merges like a key: a removal undoes only what it saw, increments add up, and
the later of two concurrent writes wins.

Concurrent writes of different types to one key are all kept. Clients see the first of string, hash, set and
sorted set; the next appears after a deletion that had not seen it.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from comity.store.crdt import cell
from comity.store.crdt.cell import Entries, Entry
from comity.store.engines.memory import MemoryEngine
from comity.store.types.elements import HASH_BYTES, member_key
from comity.store.types.sorted_sets.order import SCORE_BYTES, score_of
from comity.store.values.node import Node
from comity.store.values.rows import Rows, ValueRows
from comity.store.values.tree import Tree
from comity.store.values.value import HASH, KINDS, SET, SORTED_SET, Kind, Value

OWN_CELL_NAME = b""
"""The name under which a key's CRDT map holds the key's own string or counter and its expiry time."""

ENTRY_BYTES = 32
"""The minimum overhead of an element in the encoded state, in addition to its own bytes."""

Cells = Mapping[bytes, Entries]
"""The CRDT state of a key: the entries of each cell, by the cell's name."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[bytes, list[Entry]]).decode

_MSGPACK_MAP_MARKERS = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
"""The first bytes of msgpack maps. The state of a key without collection elements is encoded as an array
instead.
"""

_MAP_HEADERS = {0xDE: 3, 0xDF: 5}
"""The header length of each msgpack map marker whose header is longer than one byte."""
_ENCODED_KEY = _encode(OWN_CELL_NAME)
"""The encoded name of the key's own cell, as opposed to those of its elements."""

NO_ROWS = Rows(MemoryEngine(), b"", 0)
"""A stand-in for B-tree node storage, for temporary collections that are never split into nodes."""
NO_ROWS.set_inline_limit(0)


def element_cell_name(kind: Kind, element: bytes) -> bytes:
    """Return the name under which a key's CRDT map holds a collection element: its type number, then the
    element.
    """
    return bytes((kind.number,)) + element


def element_bytes(element: bytes, data: bytes | None) -> int:
    """Return what an element with the value `data` adds to the size of its collection."""
    return 0 if data is None else ENTRY_BYTES + len(element) + len(data)


def encode(cells: Cells) -> bytes:
    """Encode a state canonically, so that equal states have equal bytes."""
    if len(cells) == 1 and OWN_CELL_NAME in cells:
        return cell.encode(cells[OWN_CELL_NAME])
    lists = {
        name: [*entries.values()] if len(entries) == 1 else [entries[node] for node in sorted(entries)]
        for name, entries in cells.items()
    }
    return _encode({name: lists[name] for name in sorted(lists)})


def decode(state: bytes | None) -> Cells:
    """Decode a state, which is empty for None. Raise `ValueError` if it is malformed."""
    if not state or state[0] not in _MSGPACK_MAP_MARKERS:
        entries = cell.decode(state)
        return {OWN_CELL_NAME: entries} if entries else {}
    try:
        found = _decode(state)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"not a lattice value: {error}") from None
    return {name: _validate_cell(name, entries) for name, entries in found.items()}


def has_elements(state: bytes) -> bool:
    """Return True if an encoded state has cells of elements, live or not."""
    return state[0] in _MSGPACK_MAP_MARKERS


def large_cell_count(state: bytes) -> int:
    """Return the number of cells in an encoded state without decoding it, or 0 if there are fewer than 16."""
    return min(len(state), int.from_bytes(state[1 : _MAP_HEADERS.get(state[0], 1)]))


def has_own_cell(state: bytes) -> bool:
    """Return True if an encoded state has CRDT state for the key itself (string, counter or expiry time),
    rather than only for elements. That part sorts first, so nothing is decoded.
    """
    if not state or state[0] not in _MSGPACK_MAP_MARKERS:
        return True
    return state.startswith(_ENCODED_KEY, _MAP_HEADERS.get(state[0], 1))


def _validate_cell(name: bytes, entries: list[Entry]) -> Entries:
    kind = name[0] if name else HASH.number
    if kind not in (HASH.number, SET.number, SORTED_SET.number):
        raise ValueError(f"not a lattice value: elements of type {kind}")
    for entry in entries:
        if kind != HASH.number and entry.counted:
            raise ValueError(f"not a lattice value: an element of type {kind} has a counter")
        if kind == SORTED_SET.number and entry.register is not None:
            score = entry.register.value
            if len(score) != SCORE_BYTES or score_of(score) != score_of(score):
                raise ValueError("not a lattice value: a score is not a number")
    return cell.validate_entries(entries)


def join(left: Cells, right: Cells) -> Cells:
    """Return the least upper bound of two states."""
    joined = dict(left)
    for name, entries in right.items():
        mine = joined.get(name)
        joined[name] = entries if mine is None else cell.join(mine, entries)
    return joined


def without_tombstones(cells: Cells) -> Cells:
    """Return a state without its tombstone entries; see `cell.without_tombstones`."""
    kept = {name: cell.without_tombstones(entries) for name, entries in cells.items()}
    return {name: entries for name, entries in kept.items() if entries}


def count_tombstones(cells: Cells) -> tuple[int, int]:
    """Return the numbers of (tombstone, live) entries in a state."""
    dead = everything = 0
    for entries in cells.values():
        everything += len(entries)
        for entry in entries.values():
            if entry.register is None and (entry.floor == entry.last or not entry.alive):
                dead += 1
    return dead, everything - dead


def kind_of(cells: Cells) -> Kind | None:
    """Return the collection type that clients see for the live elements, or None if there are none."""
    lowest = 0
    for name, entries in cells.items():
        if name and (not lowest or name[0] < lowest) and cell.content(entries) is not None:
            lowest = name[0]
    return KINDS[lowest] if lowest else None


def elements(cells: Cells, kind: Kind) -> Iterator[tuple[bytes, bytes]]:
    """Yield the live elements of type `kind` with their values. Scores are in `sortable` form."""
    for name, entries in cells.items():
        if name and name[0] == kind.number:
            data = cell.content(entries)
            if data is not None:
                yield name[1:], data


def value_of(kind: Kind, found: Mapping[bytes, bytes]) -> Value:
    """Build an in-memory `Value` from elements, for the ordinary command handlers to read."""
    places = sorted([(member_key(element), data) for element, data in found.items()])
    keys = [place for place, _ in places]
    values: list[Any] = [data for _, data in places]
    nodes = [(keys, [] if kind is SET else values)]
    if kind is SORTED_SET:
        order = sorted([data + place[HASH_BYTES:] for place, data in places])
        nodes = [(keys, [score_of(data) for data in values]), (order, [])]
    rows = ValueRows(NO_ROWS)
    trees = [
        Tree(rows, Node(*node, None, 0), valued) for node, valued in zip(nodes, kind.valued, strict=False)
    ]
    return Value(kind, rows, tuple(trees), None, 0)
