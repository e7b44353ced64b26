"""What becomes of a change to something that was fetched from a replicated object.

A fetched value is a tracked copy, which remembers its origin in the local state. On a change, a read finds
the origin by identity, so an item that has moved is still the same item. For a container, the change is then
logged with its path, and applied to the fetched copy too. An object of a user's class changes only through
its methods, so there the change is refused, unless the origin is no part of the state.
"""

import copy
import sys
import weakref
from collections.abc import Callable
from typing import Any

from comity.blocks._tracked import IN_PLACE, LINKS, REMOVING, Insertions, Link, apply, as_data
from comity.blocks.replicated.calls import CopyStoppedError
from comity.blocks.replicated.containers import CHANGE_ITEM, STALE, guard_for, is_container, plain
from comity.blocks.replicated.methods import Methods
from comity.blocks.replicated.values.classes import is_frozen
from comity.blocks.replicated.values.digests import digest
from comity.blocks.replicated.values.fetching import Fetcher, is_opaque, marks_of, parts_of
from comity.blocks.replicated.values.places import IMMUTABLE, Places, part_at, steps_from

_BY_KEY = ("__getitem__", "get", "setdefault")
_OWN_COPY = "For a copy of your own, write `item = copy.deepcopy(item)`"
_ONLY_METHODS = (
    "nothing was changed, because only a method can change a replicated {0}: add one to the class, and write "
    f"`proxy.your_method(...)`. {_OWN_COPY}"
)
_NOT_IN_PLACE = (
    "nothing was changed, because {0}; write `item = copy.deepcopy(item)`, change that, and store it with {1}"
)
_UNSHARED = sys.getrefcount((_link := Link(None, [])).origin)  # type: ignore[arg-type]
"""The count for an origin that only its link refers to."""


class Items:
    """Hands out the results of one copy.

    `ask` makes a blocking call, given a function for a read or the arguments of `CHANGE_ITEM`. It is a method
    of the handle, which a fetched value does not keep open. `state` returns the state that a result is from.
    """

    def __init__(self, methods: Methods, ask: Callable[[Any], Any], state: Callable[[], object]) -> None:
        self.methods = methods
        self.is_container = is_container(methods.cls)
        self._ask = weakref.WeakMethod(ask)
        self._state = state

    def ask(self, request: object) -> Any:
        """Return the result of a read or of a change."""
        if (ask := self._ask()) is None:
            raise CopyStoppedError("nothing was changed: the copy that this item is from was closed")
        return ask(request)

    def fetch(self, name: str, args: tuple[Any, ...], result: Any) -> Any:
        """Copy the result of the call `name`. It runs where the methods do."""
        codec = self.methods.codec
        if not self.is_container or not (name == CHANGE_ITEM or self.methods.is_method(name)):
            return Fetcher(codec, _Fetch(self, self._state(), is_item=False)).one(result)
        if name in REMOVING or (name == "get" and len(args) > 1 and result is args[1]):
            return codec.copy(result)
        is_by_key = name in _BY_KEY and bool(args) and type(args[0]) is not slice
        near = args[:1] if is_by_key else tuple(args[0][:1]) if name == CHANGE_ITEM else ()
        fetcher = Fetcher(codec, _Fetch(self, self._state(), is_item=True, near=near))
        return fetcher.one(result) if is_by_key else fetcher.contents(result)

    def is_in_place(self, key: object, value: object) -> bool:
        """Return whether assigning a value would only repeat changes that have taken effect.

        A value that its holder has not changed is assigned to restore it, so it must equal the stored one.
        """
        is_fetched = id(value) in LINKS or isinstance(value, tuple) or is_frozen(type(value))
        if not (self.is_container and is_fetched):
            return False
        codec = self.methods.codec
        links = [each for each in map(LINKS.get, map(id, Places(codec.registry, value).parts)) if each]
        owner = links[0].owner if links else None
        if not isinstance(owner, _Fetch) or owner.items is not self or owner.has_unseen_change(value):
            return False
        is_changed = any(each.is_changed for each in links)
        wanted = None if is_changed else digest(codec, copy.deepcopy(value), {})

        def is_stored(state: object) -> bool:
            try:
                stored = part_at(state, [key])
            except LookupError, TypeError:
                return False
            return self._is_copy_of(value, stored) and (is_changed or digest(codec, stored, {}) == wanted)

        result = bool(self.ask(is_stored))
        for each in links:
            each.is_changed = False
        return result

    def _is_copy_of(self, value: object, stored: object) -> bool:
        """Return whether a value was fetched from `stored`. Of an immutable one, only parts have links."""
        if link := LINKS.get(id(value)):
            return link.origin is stored
        if value is stored or type(value) is not type(stored):
            return value is stored
        ours, theirs = (dict(steps_from(self.methods.codec.registry, each)) for each in (value, stored))
        return (
            bool(ours)
            and ours.keys() == theirs.keys()
            and all(self._is_copy_of(part, theirs[step]) for step, part in ours.items())
        )


class _Fetch:
    """Owns the parts of one result. `is_item` says that all were in the state, and `near` under which key."""

    def __init__(self, items: Items, state: object, *, is_item: bool, near: tuple[Any, ...] = ()) -> None:
        self.items = items
        self.insertions = Insertions(items.methods.encode_values)
        self._codec = items.methods.codec
        self._state = state
        self._is_item = is_item
        self._near = near
        self._places: Places | None = None

    def change(self, item: Any, link: Link, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Make a change take effect, or raise. A lookup in a `defaultdict` may be only a read."""
        try:
            return self._change(item, link, name, args, kwargs)
        except CopyStoppedError, RuntimeError:
            if name != "__missing__":
                raise
        return self._default_of(item, args[0])

    def _change(self, item: Any, link: Link, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if name == "__setattr__" and isinstance(found := getattr(type(item), args[0], None), property):
            return found.__set__(item, args[1])
        if is_opaque(item) and name not in ("_changes", "merge") and not self._is_unshared(link):
            trial = copy.deepcopy(item)
            result = getattr(trial, name)(*args, **kwargs)
            if self._codec.encode([trial]) == self.items.methods.encode_values([item]):
                return result
        if name == "setdefault" and isinstance(item, dict) and args and args[0] in item:
            return item[args[0]]
        place = self._locate(link)
        if place is None and not self._is_item:
            del LINKS[id(item)]  # It is the caller's own.
            return getattr(item, name)(*args, **kwargs)
        if not self.items.is_container:
            if name == "__missing__":
                return self._default_of(item, args[0])
            raise TypeError(_ONLY_METHODS.format(self.items.methods.cls.__qualname__))
        if place is None:
            raise RuntimeError(STALE)
        if is_opaque(item):
            reason = f"a stored {item.__class__.__qualname__} cannot change in place"
            raise TypeError(_NOT_IN_PLACE.format(reason, "`container[key] = item`"))
        return self._write(item, link, place, (name, tuple(map(plain, args)), kwargs))

    def would_miss(self, link: Link) -> bool:
        """Return whether the value is known to be from the state."""
        return self._is_item

    def _default_of(self, item: Any, key: object) -> Any:
        """Return a default that is not stored, and refuses changes."""
        _, (_, default), _ = as_data(item, "__missing__", (key,), {})
        is_item = self.items.is_container
        owner = _Fetch(self.items, [] if is_item else [default], is_item=is_item)
        return Fetcher(self._codec, owner).one(default)

    def _is_unshared(self, link: Link) -> bool:
        """Return True for the usual result that a method has built, which needs no search of the state."""
        return not self._is_item and sys.getrefcount(link.origin) <= _UNSHARED

    def _locate(self, link: Link) -> tuple[list[Any], bool] | None:
        """Return the origin's path, and whether the copy has loaded another state since the fetch."""
        if self._is_unshared(link):
            return None
        if not self._is_item and self._places is not None and self._places.path_of(link.origin) is None:
            return None
        found: list[tuple[list[Any], bool] | None] = []
        try:
            self.items.ask(lambda state: found.append(self._place_in(state, link.origin)))
        except (
            CopyStoppedError,
            RuntimeError,
        ) as error:  # No method runs: it has stopped, or this is its loop.
            place = self._place_in(self._state, link.origin)
            if not self.items.is_container or (place is None and not self._is_item):
                return place
            if isinstance(error, CopyStoppedError):
                raise CopyStoppedError(f"{error}. {_OWN_COPY}") from None
            store = f"`await replica.acall({self.items.methods.cls.__name__}.__setitem__, key, item)`"
            raise RuntimeError(_NOT_IN_PLACE.format("a change cannot be awaited here", store)) from error
        return found[0]

    def _place_in(self, state: object, origin: object) -> tuple[list[Any], bool] | None:
        path = self._path_of(origin)
        return None if path is None else (path, state is not self._state)

    def _path_of(self, origin: object) -> list[Any] | None:
        if self._places is not None:
            path = self._places.path_of(origin)
            if _is_at(self._state, path, origin) or (path is None and not self._is_item):
                return path
        for only in (self._near, ()) if self._near else ((),):
            self._places = Places(self._codec.registry, self._state, only)
            if (path := self._places.path_of(origin)) is not None:
                break
        return path

    def _write(self, item: Any, link: Link, place: tuple[list[Any], bool], call: tuple[str, Any, Any]) -> Any:
        asked, (path, is_reloaded) = call[0], place
        name, args, kwargs = as_data(item, *call)
        is_fetched = name in ("__setitem__", "__setattr__") and id(args[1]) in LINKS
        if is_fetched and not self.has_unseen_change(args[1]) and _is_at(item, args[:1], args[1]):
            return None  # As at the end of `item[key] += more`.
        may_move = is_reloaded or self._has_index(path)
        guard = guard_for(item, name, args, may_move=may_move)
        own_args, own_kwargs = self.items.ask((path, name, args, kwargs, guard))
        link.is_changed = True
        self.insertions.add((*args, *kwargs.values()))
        was_seen = link.parts == marks_of(parts_of(item))
        try:
            result = apply(item, name, own_args, own_kwargs)
        except KeyError, ValueError:  # Another caller has added what this one removed.
            result = None
        if was_seen:
            link.parts = marks_of(parts_of(item))
        if asked in REMOVING:
            return copy.deepcopy(args[0] if name == "remove" else result)
        return item if name in IN_PLACE else result

    def _has_index(self, path: list[Any]) -> bool:
        """Return whether a path leads through a sequence, in which other calls may move the item."""
        try:
            return any(
                type(step) is int and not isinstance(part_at(self._state, path[:at]), dict | tuple)
                for at, step in enumerate(path)
            )
        except LookupError:
            return True

    def has_unseen_change(self, item: object) -> bool:
        """Return whether a value may have changed past its methods, as by `heapq` or through `vars`.

        Raises the error of `Insertions.check`.
        """
        values, seen = [item], {id(item)}
        for value in values:  # It grows.
            link = LINKS.get(id(value))
            if link is not None and isinstance(link.owner, _Fetch):
                link.owner.insertions.check()
            if link is not None and (is_opaque(value) or link.parts != marks_of(parts_of(value))):
                return True
            if link is None and type(value).__hash__ is None:
                return True
            for _, part in steps_from(self._codec.registry, value):
                if type(part) not in IMMUTABLE and id(part) not in seen:
                    seen.add(id(part))
                    values.append(part)
        return False


def _is_at(root: object, path: Any, part: object) -> bool:
    try:
        return path is not None and part_at(root, path) is part
    except LookupError, TypeError:
        return False
