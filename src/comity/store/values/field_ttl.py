"""Hash field TTLs, kept in two extra trees: field to expiry time, and fields ordered by expiry time.

A hash gets these trees with its first field TTL. `Value.metadata` holds its earliest expiry time, as listed
in `CommandContext.field_expiry`.
"""

from collections.abc import Iterator
from typing import Any

from comity.store.engines.layout import EXPIRES_MS, VALUE, Cell
from comity.store.values.tree import Tree
from comity.store.values.value import Value

TIME_BYTES = 8
"""The length of the big-endian expiry time that begins each key of the tree ordered by expiry."""
NONE: frozenset[bytes] = frozenset()
"""An empty set of fields."""


def _sortable_time(at_ms: int) -> bytes:
    return at_ms.to_bytes(TIME_BYTES, "big")


def deadline_of(value: Value, place: bytes) -> int:
    """Return the expiry time of the field with tree key `place`, or 0 for never."""
    return 0 if len(value.trees) == 1 else value.trees[1].get(place) or 0


def set_deadline(value: Value, place: bytes, at_ms: int) -> None:
    """Set the expiry time of the field with tree key `place`, or clear it if `at_ms` is 0."""
    if len(value.trees) == 1:
        if not at_ms:
            return
        value.add_optional_trees()
    _, times, order = value.trees
    old = times.get(place)
    if old:
        order.remove(_sortable_time(old) + place)
        times.remove(place)
    if at_ms:
        times.put(place, at_ms)
        order.put(_sortable_time(at_ms) + place)


def first_expiry_ms(value: Value) -> int:
    """Return the earliest expiry time of any field, or 0 if no field has a TTL."""
    if len(value.trees) == 1 or not len(value.trees[2]):
        return 0
    return int.from_bytes(value.trees[2].at(0)[0][:TIME_BYTES], "big")


def next_expiry_ms(value: Value, now_ms: int) -> int:
    """Return the earliest expiry time of any field that is unexpired at `now_ms`, or 0 if there is none."""
    if len(value.trees) == 1:
        return 0
    order = value.trees[2]
    position = order.rank(_sortable_time(now_ms + 1))
    return int.from_bytes(order.at(position)[0][:TIME_BYTES], "big") if position < len(order) else 0


def previous_expiry_ms(value: Value, now_ms: int) -> int:
    """Return the latest expiry time of any field that has expired by `now_ms`, or 0 if there is none."""
    if len(value.trees) == 1:
        return 0
    order = value.trees[2]
    position = order.rank(_sortable_time(now_ms + 1))
    return int.from_bytes(order.at(position - 1)[0][:TIME_BYTES], "big") if position else 0


def last_expiry_ms(value: Value) -> int:
    """Return the time at which all fields will have expired, or 0 if some field has no TTL."""
    if not first_expiry_ms(value) or len(value.trees[2]) < len(value.trees[0]):
        return 0
    return int.from_bytes(value.trees[2].at(len(value.trees[2]) - 1)[0][:TIME_BYTES], "big")


def has_expired(cell: Cell, now_ms: int) -> bool:
    """Return whether a key's record has expired. A hash also expires with the last of its fields."""
    value = cell[VALUE]
    has_field_ttls = not isinstance(value, bytes) and value.kind.has_field_ttls
    return 0 < cell[EXPIRES_MS] <= now_ms or (has_field_ttls and 0 < last_expiry_ms(value) <= now_ms)


def expired_fields(value: Value, now_ms: int, limit: int | None = None) -> list[bytes]:
    """Return the tree keys of up to `limit` fields that have expired by `now_ms`, earliest first."""
    if len(value.trees) == 1:
        return []
    order = value.trees[2]
    stop = order.rank(_sortable_time(now_ms + 1))
    return (
        [key[TIME_BYTES:] for key in order.span_keys(0, stop if limit is None else min(stop, limit))]
        if stop
        else []
    )


def drop_expired(value: Value, now_ms: int, limit: int) -> int:
    """Remove up to `limit` expired fields, and return the number removed."""
    found = expired_fields(value, now_ms, limit)
    if found:
        fields, times, order = value.trees
        order.cut(0, len(found))
        times.remove_all(found)
        fields.remove_all(found)
    return len(found)


class UnexpiredFields:
    """A read-only view of a hash's `Tree` that hides fields that are expired but not yet reclaimed."""

    def __init__(self, tree: Tree, hidden: list[bytes]) -> None:
        self.tree = tree
        self.hidden = frozenset(hidden)
        """The tree keys of the expired fields."""
        self._keys: list[bytes] | None = None

    def __len__(self) -> int:
        return len(self.tree) - len(self.hidden)

    def __contains__(self, place: bytes) -> bool:
        return place not in self.hidden and place in self.tree

    def get(self, place: bytes) -> Any:
        """Return the value of a field, or None if it is missing or expired."""
        return None if place in self.hidden else self.tree.get(place)

    def rank(self, place: bytes) -> int:
        """Return the number of fields before a tree key, including expired ones, because `spans` takes
        positions that include them.
        """
        return self.tree.rank(place)

    def at(self, position: int) -> tuple[bytes, Any]:
        """Return the (tree key, value) of the unexpired field at `position`."""
        if self._keys is None:
            self._keys = [key for keys, _ in self.spans() for key in keys]
        return self._keys[position], self.tree.get(self._keys[position])

    def spans(self, start: int = 0, stop: int | None = None) -> Iterator[tuple[list[bytes], list[Any]]]:
        """Yield the (tree keys, values) of unexpired fields, one leaf at a time."""
        for keys, values in self.tree.spans(start, stop):
            kept = [at for at, key in enumerate(keys) if key not in self.hidden]
            yield [keys[at] for at in kept], [values[at] for at in kept]


def unexpired_fields(value: Value, now_ms: int) -> Tree | UnexpiredFields:
    """Return the field tree of a hash, without the fields that have expired by `now_ms`."""
    hidden = expired_fields(value, now_ms)
    return UnexpiredFields(value.trees[0], hidden) if hidden else value.trees[0]
