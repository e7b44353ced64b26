"""The lists and dicts that a CRDT hands out. A change to one is a write of the value that it is part of."""

import copy
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from comity.blocks._json_values import decode, encode
from comity.blocks._logged_call import FETCHED_VALUES
from comity.blocks._tracked import LINKS, REMOVING, Insertions, Link, Owner, apply, as_data, container_class
from comity.store.crdt.cell import Entries
from comity.store.crdt.cell_change import Change

_STALE = (
    "nothing was changed, because the value was written or removed after it was fetched; fetch it again, as "
    "in `store[key].append(item)`, or change a `copy.deepcopy(value)` and assign that"
)


def tracked(value: Any, owner: Owner) -> Any:
    """Return a copy of a JSON value that hands its changes to `owner`."""
    if isinstance(value, list):
        item = container_class(type(value))([tracked(each, owner) for each in value])
    elif isinstance(value, dict):
        item = container_class(type(value))({key: tracked(each, owner) for key, each in value.items()})
    else:
        return value
    LINKS[id(item)] = Link(owner, value, value)
    return item


class Refusal:
    """Owns values that cannot be changed in place."""

    def __init__(self, message: str) -> None:
        self._message = message

    def change(self, item: Any, link: Link, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Raise `TypeError`."""
        raise TypeError(self._message)

    def would_miss(self, link: Link) -> bool:
        """Return True, since no change is stored."""
        return True

    def guard(self, value: Any) -> Any:
        """Return a copy that refuses changes, unless a replicated object could keep it in its state."""
        return tracked(value, self) if FETCHED_VALUES.get() is None else value


class CellValue:
    """Owns the value that was fetched from the cell `name`, as long as nothing else writes to that.

    `changes` is the replica's `_changes`, and `cells` has its entries.
    """

    def __init__(
        self,
        changes: Callable[[], AbstractContextManager[Callable[[bytes], Change]]],
        cells: dict[bytes, Entries],
        name: bytes,
    ) -> None:
        self._changes, self._cells, self._name = changes, cells, name
        self._entries: Entries | None = cells[name]
        self._plain: Any = None
        self._insertions = Insertions(lambda args: encode("value", list(args)))

    def fetch(self, data: bytes) -> Any:
        """Return the value in the cell's content."""
        self._plain = decode(data)
        if (fetched := FETCHED_VALUES.get()) is None:
            return tracked(self._plain, self)
        fetched.append(lambda: self._is_current and self._plain != decode(data))
        return self._plain

    @property
    def _is_current(self) -> bool:
        return self._cells[self._name] == self._entries

    def change(self, item: Any, link: Link, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Change the value and write it. Raises `RuntimeError` if it is out of date."""
        name, args, kwargs = as_data(item, name, args, kwargs)
        if name == "__setitem__" and _is_part(item, *args):
            return None  # As at the end of `value[key] += more`.
        given = [each for each in (*args, *kwargs.values()) if type(each) is not slice]
        args = tuple(each if type(each) is slice else decode(encode("value", each)) for each in args)
        kwargs = decode(encode("value", kwargs))
        with self._changes() as change:
            if not self._is_current:
                raise RuntimeError(_STALE)
            own = [tracked(each, self) for each in args], tracked(kwargs, self)
            apply(link.origin, name, args, kwargs)
            self._entries = None  # The change may have made it more than JSON.
            self._write(change, encode("value", self._plain))
            result = apply(item, name, *own)
        self._insertions.add(given)
        return copy.deepcopy(result) if name in REMOVING else result

    def would_miss(self, link: Link) -> bool:
        """Return whether nothing was assigned since."""
        return self._is_current

    def assign_back(self, cells: object, name: bytes, item: object) -> bool:
        """If `item` is the whole value and goes back to its cell, write it so that it stays tracked."""
        if cells is not self._cells or name != self._name or LINKS[id(item)].origin is not self._plain:
            return False
        self._insertions.check()
        if (data := encode("value", item)) != encode("value", self._plain):
            return False
        with self._changes() as change:
            self._write(change, data)
        return True

    def _write(self, change: Callable[[bytes], Change], data: bytes) -> None:
        cell = change(self._name)
        cell.overwrite(data, expires_ms=0)
        self._entries = cell.entries


def _is_part(item: Any, key: Any, value: object) -> bool:
    """Return whether `value` is already at `key`, with no change that was not written."""
    link = LINKS.get(id(value))
    try:
        return link is not None and item[key] is value and link.origin == value
    except LookupError:
        return False
