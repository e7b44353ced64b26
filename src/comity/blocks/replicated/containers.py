"""A built-in container as the replicated object itself.

The order of a set differs between processes, and after a snapshot. So the caller turns whatever a write would
iterate over into a plain container, and a replicated set yields its members in an order of its own.
"""

import operator
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any, ClassVar

from comity.blocks._tracked import IN_PLACE, ITERATING, apply
from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.code import Code, describe
from comity.blocks.replicated.methods import Methods
from comity.blocks.replicated.values.classes import MAPPINGS, Types
from comity.blocks.replicated.values.digests import digest
from comity.blocks.replicated.values.places import part_at
from comity.blocks.replicated.values.snapshots import MAX_STATE_BYTES

_INTERFACES: dict[type, Any] = {
    list: MutableSequence,
    deque: MutableSequence,
    set: MutableSet,
    **dict.fromkeys(MAPPINGS.values(), MutableMapping),
}
_READS = frozenset(
    {"copy", "count", "elements", "fromkeys", "get", "index", "items", "keys", "most_common", "total"}
    | {"difference", "intersection", "isdisjoint", "issubset", "issuperset", "symmetric_difference", "union"}
    | {"values", "__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__", "__neg__", "__pos__"}
    | {"__add__", "__and__", "__mul__", "__or__", "__sub__", "__xor__", "__reversed__"}
    | {"__rand__", "__rmul__", "__ror__", "__rsub__", "__rxor__"}
)
_TOO_LARGE = f"the state would exceed its limit of {MAX_STATE_BYTES} bytes"
_POP_FIRST = "pop_first"
"""How `set.pop` is logged."""
CHANGE_ITEM = "change_item"
"""How a change to a fetched item is logged: with its path, method, arguments, keywords and `guard_for`."""
STALE = (
    "nothing was changed, because the item was changed, replaced or removed after it was fetched; fetch it "
    "again, as in `container[key].append(value)`, or change a `copy.deepcopy(item)` and assign that"
)
_BLIND = frozenset({"add", "append", "appendleft", "discard", "extend", "extendleft", "remove"})
_BY_STEP = frozenset({"__setitem__", "__delitem__", "pop", "setdefault"})


def is_container(cls: type) -> bool:
    """Return whether a class is a built-in container that can be the object itself."""
    return cls in _INTERFACES


def methods_of(cls: type, types: Types) -> Methods:
    """Return the calls of a container or of a user's class."""
    return (_ContainerMethods if is_container(cls) else Methods)(cls, types)


def guard_for(item: object, name: str, args: tuple[Any, ...], *, may_move: bool) -> tuple[Any, ...]:
    """Return what a change depends on: nothing, or a path within the item and what `_found` gives for it.

    So concurrent appends all succeed, while a change that was computed from an outdated value is refused.
    """
    if may_move:
        return (), _found(item, ())
    is_adding = name in ("__iadd__", "update", "__ior__") and not isinstance(item, dict)
    if name in _BLIND or is_adding:
        return ()
    has_step = name in ("__setattr__", "__delattr__") or (isinstance(item, dict) and name in _BY_STEP)
    path = args[:1] if has_step else ()
    return path, _found(item, path)


def _found(value: object, path: Iterable[Any]) -> tuple[Any, ...]:
    try:
        return (part_at(value, path),)
    except LookupError:
        return ()


class _Proxy:
    """The base of a container's proxy."""

    copy: Callable[[], Any]


class _View(list[Any], AbstractSet[Any]):
    """The keys or items at one moment. It is a list with the operators of a view."""

    @classmethod
    def _from_iterable(cls, members: Iterable[Any]) -> set[Any]:
        return set(members)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, AbstractSet):
            return AbstractSet.__eq__(self, other)
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__: ClassVar[Any] = None
    __lt__: Any = AbstractSet.__lt__
    __le__: Any = AbstractSet.__le__
    __gt__: Any = AbstractSet.__gt__
    __ge__: Any = AbstractSet.__ge__


class _ContainerMethods(Methods):
    def is_method(self, name: str) -> bool:
        if name in _READS or name in IN_PLACE:
            return any(name in vars(base) for base in self.cls.__mro__)
        return super().is_method(name)

    def describe(self) -> Code:
        return describe(self.cls, self.codec, [*self.names(), _POP_FIRST, CHANGE_ITEM])

    def check_initial(self, instance: object) -> None:
        super().check_initial(instance)
        if isinstance(instance, defaultdict) and instance.default_factory is not None:
            raise TypeError("a read would change a defaultdict; use a dict, a Counter or a class of your own")

    def _check(self, name: str, count: int, keywords: tuple[str, ...]) -> bool:
        if name in _READS:
            return True
        with suppress(ValueError):  # It has no signature, and checks its arguments when it runs.
            super()._check(name, count, keywords)
        return self._is_read(name)

    def _check_logged(self, name: str, count: int, keywords: tuple[str, ...]) -> None:
        """Ignore the signature, which the caller's version of Python may have lacked."""
        if not (hasattr(self.cls, name) or name == CHANGE_ITEM or (self.cls is set and name == _POP_FIRST)):
            self.check(name, count, keywords)

    def reader(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[Any], Any]:
        # A proxy or a generator might call the copy from its own thread.
        args = tuple(list(each) if isinstance(each, Iterator) else plain(each) for each in args)
        read = operator.methodcaller(name, *args, **kwargs)
        if name in ("keys", "items"):
            return lambda state: _View(read(state))
        if self.cls is set and name == "__iter__":
            return lambda state: iter(sorted(state, key=self._order(state)))
        return read

    def trail(self, call: Call, state: object) -> None:
        """Return None, since the reads of a built-in container change nothing."""

    def encode(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        args = tuple(map(plain, args))
        if self.cls is list and name == "__iadd__":
            name = "extend"
        if name in ITERATING:
            args = tuple(map(self._collect, args))
        elif self.cls is list and name == "__setitem__" and type(args[0]) is slice:
            args = (args[0], list(args[1]))
        elif self.cls is set and name == "add":
            self.codec.encode(set(args))  # A member that has no fixed order would prevent snapshots.
        elif self.cls is set and name == "pop" and not (args or kwargs):
            name = _POP_FIRST
        return super().encode(name, args, kwargs)

    def _collect(self, values: Any) -> object:
        if type(values) is range and values[MAX_STATE_BYTES:]:  # It would exhaust every copy's memory.
            raise ValueError(_TOO_LARGE)
        if type(values) in (range, str, bytes):  # They are ordered, and smaller than a list.
            return values
        if self.cls is not Counter:
            return (dict if issubclass(self.cls, dict) else set if self.cls is set else list)(values)
        if values is None or type(values) in MAPPINGS.values():
            return values
        return dict(values) if isinstance(values, Mapping) else list(values)

    def _execute(self, state: Any, name: str, args: list[Any], kwargs: dict[str, Any]) -> object:
        if name == _POP_FIRST:
            if not state:
                raise KeyError("pop from an empty set")
            state.remove(first := min(state, key=self._order(state)))
            return first
        if name == CHANGE_ITEM:
            return self._change_item(state, *args)
        _check_growth(state, name, args)
        result = super()._execute(state, name, args, kwargs)
        if result is NotImplemented:
            raise TypeError(f"{name} of a {self.cls.__name__} does not take a {type(args[0]).__name__}")
        return None if name in IN_PLACE else result

    def _change_item(
        self, state: object, path: list[Any], name: str, args: Any, kwargs: dict[str, Any], guard: Any
    ) -> object:
        """Return the arguments, which are now parts of the state, for the caller's copy of the item."""
        if not (found := _found(state, path)):
            raise RuntimeError(STALE)
        (item,) = found
        if guard and digest(self.codec, _found(item, guard[0]), {}) != digest(self.codec, guard[1], {}):
            raise RuntimeError(STALE)
        _check_growth(item, name, args)
        if type(item) is set and name == "add":
            self.codec.encode(set(args))  # As for a member of the object itself.
        if apply(item, name, args, kwargs) is NotImplemented:
            raise TypeError(f"{name} of a {type(item).__name__} does not take a {type(args[0]).__name__}")
        return args, kwargs

    def _order(self, members: set[Any]) -> Any:
        """Return the sort key for a set's members. Logged calls depend on it, so it must never change."""
        if set(map(type, members)) in ({int}, {str}, {bytes}):
            return None
        return lambda member: digest(self.codec, member, {})

    def proxy_class(self, namespace: dict[str, Any]) -> type:
        in_place = {name: _returning_self(namespace[name]) for name in IN_PLACE.intersection(namespace)}
        namespace = namespace | in_place | {"__hash__": object.__hash__}
        kind = type(f"{self.cls.__name__}Proxy", (_Proxy,), namespace)
        _INTERFACES[self.cls].register(kind)
        return kind


def _check_growth(container: Any, name: str, args: Any) -> None:
    if name == "__imul__" and len(container) * operator.index(args[0]) > MAX_STATE_BYTES:
        raise ValueError(_TOO_LARGE)


def plain(value: object) -> object:
    """Return the contents of a container's proxy, and any other value itself."""
    return value.copy() if isinstance(value, _Proxy) else value


def _returning_self(write: Callable[[object, object], object]) -> Callable[[object, object], object]:
    def method(proxy: object, other: object, /) -> object:
        write(proxy, other)
        return proxy

    return method
