"""Fetched values that hand each change to their owner, which makes it take effect or raises.

A tracked value is an instance of a subclass of its own class, so `json`, `isinstance` and the like accept it.
Reading it costs nothing extra. Its copies and pickles have the plain class.
"""

import copy
import functools
import gc
import logging
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sized
from enum import Enum
from typing import Any, Protocol

from msgspec import Struct

IN_PLACE = frozenset({"__iadd__", "__iand__", "__imul__", "__ior__", "__isub__", "__ixor__"})
ITERATING = (IN_PLACE - {"__imul__"}).union(
    ("extend", "extendleft", "subtract", "update"),
    ("difference_update", "intersection_update", "symmetric_difference_update"),
)
"""The changes whose arguments are collections."""
REMOVING = frozenset({"pop", "popitem", "popleft"})
_CHANGES = (IN_PLACE | ITERATING | REMOVING).union(
    ("__setitem__", "__delitem__", "add", "append", "appendleft", "clear", "discard", "insert"),
    ("move_to_end", "remove", "resize", "reverse", "rotate", "setdefault", "sort"),
)
_REORDER = "reorder"
"""A `sort` whose order the caller has computed, since a key function cannot be stored."""


class Owner(Protocol):
    """Where a tracked value was fetched from."""

    def change(self, item: Any, link: Link, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Take the place of the method `name` of `item`."""

    def would_miss(self, link: Link) -> bool:
        """Return whether a change that bypassed `change` is certainly missing from the original."""


class Link(Struct, gc=False):
    """Ties a tracked value to the one that it is a copy of. It must not keep the tracked value alive."""

    owner: Owner
    origin: Any
    parts: Sized | None = None
    """What the value held after the last change that its owner saw."""
    is_changed: bool = False
    """Whether its owner has stored a change to it, and it was not assigned back since."""


class Insertions:
    """The caller's own values that were copied into a tracked one, in which later changes do not show."""

    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self._encode = encode
        self._given: list[tuple[list[Any], bytes]] = []

    def add(self, values: Iterable[Any]) -> None:
        """Remember the arguments of a change."""
        mutable = (each for each in values if not isinstance(each, str | int | float | None))
        if given := [each for each in mutable if not _holds_tracked(each)]:
            self._given.append((given, self._encode(given)))

    def check(self) -> None:
        """Raise `RuntimeError` if an assignment of the tracked value would lack a change to one of them."""
        given, self._given = self._given, []
        if any(self._encode(values) != encoded for values, encoded in given):
            raise RuntimeError(
                "nothing was assigned, because a value was changed after it was copied into this item; "
                "change it through the item, as in `item[key] = []` and then `item[key].append(more)`"
            )


def _holds_tracked(value: object) -> bool:
    """Return whether a value leads to a tracked one, which its owner must not keep alive."""
    values = [value]
    seen: set[int] = set()
    for each in values:  # It grows.
        if id(each) in LINKS:
            return True
        if id(each) not in seen and not callable(each) and not isinstance(each, Enum):
            seen.add(id(each))
            values += gc.get_referents(each)
    return False


class _Thread(threading.local):
    is_applying = False


LINKS: dict[int, Link] = {}
"""The ID of a tracked value -> its link. An attribute would show among the fields of a record."""
PLAIN_CLASSES: dict[type, type] = {}
"""Each tracking class -> its base."""
_THREAD = _Thread()


def tracking(kind: type, name: str) -> Callable[..., Any]:
    """Return a method that hands its calls to the owner."""
    plain = getattr(kind, name)

    @functools.wraps(plain)
    def method(item: object, /, *args: Any, **kwargs: Any) -> Any:
        link = LINKS.get(id(item))
        if link is None or _THREAD.is_applying:
            return plain(item, *args, **kwargs)
        return link.owner.change(item, link, name, args, kwargs)

    return method


def namespace_for(kind: Any, names: Iterable[str]) -> dict[str, Any]:
    """Return the members of a subclass that tracks the methods `names`, and otherwise passes for `kind`."""
    forget, finalize = LINKS.pop, getattr(kind, "__del__", None)

    def unlink(item: object) -> None:
        forget(id(item), None)
        if finalize is not None:
            finalize(item)

    def reduce(item: object, protocol: int) -> tuple[Any, ...]:
        factory, args, *rest = _untold(kind.__reduce_ex__, item, max(protocol, 2))
        factory, *args = (kind if each is type(item) else each for each in (factory, *args))
        return factory, tuple(args), *rest

    return {name: tracking(kind, name) for name in names} | {
        "__slots__": (),
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__class__": property(lambda _: kind),
        "__del__": unlink,
        "__reduce_ex__": reduce,
        "__copy__": None,
        "__deepcopy__": None,
    }


def _container_class(kind: Any) -> Any:
    names = _CHANGES.intersection(dir(kind)) | ({"__missing__"} if kind is defaultdict else set())
    namespace = namespace_for(kind, names)
    if kind in (list, dict):
        namespace |= {name: _deferring(kind, name) for name in ("__eq__", "__ne__")}
    if kind is list:
        namespace |= {"__del__": _unlink_list, "__reduce_ex__": _reduce_list}
    if kind is set:
        namespace["__repr__"] = lambda item: repr(set(item))
    if kind in (deque, defaultdict):  # Their own `copy` keeps the subclass.
        namespace["copy"] = lambda item: copy.copy(item)  # noqa: PLW0108
    subclass = type(kind.__name__, (kind,), namespace)
    PLAIN_CLASSES[subclass] = kind
    return subclass


container_class: Callable[[Any], Any] = functools.cache(_container_class)
"""Returns the tracking subclass of a built-in container."""


def _deferring(kind: type, name: str) -> Callable[[object, object], Any]:
    """Return a comparison that asks another subclass first, as that of `kind` itself would."""

    def compare(item: object, other: object) -> Any:
        is_subclass = isinstance(other, kind) and other.__class__ is not kind
        result = getattr(other, name)(item) if is_subclass else NotImplemented
        return getattr(kind, name)(item, other) if result is NotImplemented else result

    return compare


def _unlink_list(item: list[Any], forget: Callable[[int, None], Link | None] = LINKS.pop) -> None:
    """Report what `heapq` has done, which changes a list without calling any of its methods."""
    link = forget(id(item), None)
    if (
        link is not None
        and link.parts is not None
        and len(link.parts) != len(item)
        and link.owner.would_miss(link)
    ):
        logging.getLogger("comity").error(
            "a change that heapq made to a fetched list was not stored; write `heap = container[key]` "
            "before it, and `container[key] = heap` after it"
        )


def _reduce_list(item: list[Any], _: int) -> tuple[Any, ...]:
    link = LINKS.get(id(item))
    if link is not None and link.parts is not None and len(link.parts) != len(item):
        link.parts = None  # The change is in the copy, which an assignment stores.
    return list, (), None, iter(item)


def as_data(item: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, Any, Any]:
    """Return a change in a form that has the same effect on each equal value, in any process."""
    if name == "sort":
        key = kwargs.get("key") or (lambda each: each)
        options: dict[str, Any] = kwargs | {"key": lambda at: key(item[at])}
        order = sorted(range(len(item)), *args, **options)
        return _REORDER, (order,), {}
    if name == "pop" and isinstance(item, set) and item and not args:
        return "remove", (next(iter(item)),), kwargs
    if name == "__missing__":
        if item.default_factory is None:
            raise KeyError(*args)
        return "setdefault", (*args, item.default_factory()), kwargs
    if name in ITERATING:
        args = tuple(_collected(item, each) for each in args)
    elif name == "__setitem__" and type(args[0]) is slice:
        args = (args[0], list(args[1]))
    return name, args, kwargs


def _collected(item: object, values: Any) -> object:
    if values is None or isinstance(values, str | bytes | bytearray):
        return values
    if isinstance(item, Counter):
        return Counter(values) if isinstance(values, Mapping) else list(values)
    if isinstance(item, dict):
        return dict(values)
    return (
        set(values)
        if isinstance(item, set)
        else bytes(values)
        if isinstance(item, bytearray)
        else list(values)
    )


def apply(item: Any, name: str, args: Iterable[Any], kwargs: dict[str, Any]) -> Any:
    """Change a value, and tell no owner."""
    if name == _REORDER:
        (order,) = args
        name, args = "__setitem__", (slice(None), [item[at] for at in order])
    return _untold(getattr(item, name), *args, **kwargs)


def _untold(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    was_applying, _THREAD.is_applying = _THREAD.is_applying, True
    try:
        return function(*args, **kwargs)
    finally:
        _THREAD.is_applying = was_applying
