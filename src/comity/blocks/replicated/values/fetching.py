"""Copies a result for its caller, so that each mutable part hands its changes to an owner."""

import copy
import functools
import inspect
from abc import ABCMeta
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Sized
from contextlib import suppress
from enum import Enum
from typing import Any, cast

from msgspec import Struct, structs

from comity.blocks._tracked import LINKS, PLAIN_CLASSES, Link, Owner, container_class, namespace_for
from comity.blocks.replicated.inspection import lookup
from comity.blocks.replicated.values.classes import (
    BUILT_IN,
    Registry,
    attributes_of,
    is_frozen,
    is_named_tuple,
)
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.places import IMMUTABLE, Places, has_fields

_OPAQUE_OPERATORS = ("__setitem__", "__delitem__", "__iadd__", "__iand__", "__imul__", "__ior__", "__isub__")
_LIST, _DICT = container_class(list), container_class(dict)
_put_in_list, _put_in_dict = list.__setitem__, dict.__setitem__
_copy_struct = lookup(Struct, "__copy__")
_are_immutable = IMMUTABLE.issuperset
_set_class = vars(object)["__class__"].__set__


class Fetcher:
    """Copies one result. Shared parts stay shared."""

    def __init__(self, codec: Codec, owner: Owner) -> None:
        self._codec = codec
        self._owner = owner
        self._copies: dict[int, Any] = {}
        self._rules = dict(_RULES)

    def contents(self, value: Any) -> Any:
        """Copy a container that is not itself a part of the state."""
        if isinstance(value, dict):
            result = value.copy()
            result.clear()
            return self._fill(result, value)
        if isinstance(value, list | set | tuple):
            return type(value)(self._each(value))
        return deque(self._each(value), value.maxlen) if isinstance(value, deque) else self.one(value)

    def one(self, value: Any) -> Any:
        """Copy any value. It may raise any exception."""
        kind = type(value)
        if kind in IMMUTABLE:
            return value
        if (result := self._copies.get(id(value))) is not None:
            return result
        return (self._rules.get(kind) or self._rules.setdefault(kind, self._rule(kind)))(self, value)

    def _rule(self, kind: Any) -> _Rule:
        if is_named_tuple(kind):
            return lambda fetcher, value: tuple.__new__(kind, Fetcher._each(fetcher, value))
        if not has_fields(self._codec.registry, kind) or _record_class(kind) is None:
            return Fetcher._opaque
        if issubclass(kind, Struct):
            return Fetcher._struct
        return Fetcher._record_with_dict if _has_only_a_dict(kind) else Fetcher._record

    def _each(self, values: Collection[Any]) -> list[Any]:
        return [each if type(each) in IMMUTABLE else self.one(each) for each in values]

    def _fill(self, result: Any, value: Any) -> Any:
        keys = value if _are_immutable(map(type, value)) else self._each(value)
        items = zip(keys, self._each(value.values()), strict=True)
        if isinstance(result, OrderedDict):
            for key, each in items:
                OrderedDict.__setitem__(result, key, each)
        else:
            dict.update(result, items)
        return result

    def _linked(self, result: Any, value: object, parts: Collection[Any]) -> Any:
        LINKS[id(result)] = Link(self._owner, value, marks_of(parts))
        return result

    def plain_list(self, value: list[Any]) -> Any:
        """Copy a list. Like `plain_dict`, it does the work of `marks_of` in the same pass, for speed."""
        result = self._copies[id(value)] = _LIST(value)
        marks, at = value.copy(), 0
        for each in marks:
            if type(each) not in IMMUTABLE:
                _put_in_list(result, at, part := self.one(each))
                marks[at] = id(part)
            at += 1  # noqa: SIM113
        LINKS[id(result)] = Link(self._owner, value, tuple(marks))
        return result

    def plain_dict(self, value: dict[Any, Any]) -> Any:
        """Copy a dict."""
        marks = [*value]
        for key in marks:
            if type(key) not in IMMUTABLE:
                return self.mapping(value)
        result = self._copies[id(value)] = _DICT(value)
        for key, each in value.items():
            if type(each) in IMMUTABLE:
                marks.append(each)
            else:
                _put_in_dict(result, key, part := self.one(each))
                marks.append(id(part))
        LINKS[id(result)] = Link(self._owner, value, tuple(marks))
        return result

    def collection(self, value: Any) -> Any:
        """Copy a set or deque."""
        kind = type(value)
        subclass = container_class(kind)
        result = self._copies[id(value)] = subclass((), value.maxlen) if kind is deque else subclass()
        (kind.update if kind is set else kind.extend)(result, self._each(value))
        return self._linked(result, value, result)

    def mapping(self, value: Any) -> Any:
        """Copy a dict of any built-in kind."""
        kind = type(value)
        subclass = container_class(kind)
        result = self._copies[id(value)] = (
            subclass(value.default_factory) if kind is defaultdict else subclass()
        )
        return self._linked(self._fill(result, value), value, parts_of(result))

    def byte_array(self, value: bytearray) -> Any:
        """Copy a bytearray."""
        result = self._copies[id(value)] = container_class(bytearray)(value)
        LINKS[id(result)] = Link(self._owner, value, bytes(value))
        return result

    def immutable(self, value: Any) -> Any:
        """Copy a tuple or frozenset."""
        return value if _are_immutable(map(type, value)) else type(value)(self._each(value))

    def _record_with_dict(self, value: Any) -> Any:
        kind: type = type(value)
        subclass: Any = _record_class(kind)
        result = self._copies[id(value)] = object.__new__(subclass)
        attributes = vars(value).copy()
        for name, each in attributes.items():
            if type(each) not in IMMUTABLE:
                attributes[name] = self.one(each)
        object.__setattr__(result, "__dict__", attributes)
        return result if subclass is kind else self._linked(result, value, attributes.values())

    def _struct(self, value: Any) -> Any:
        kind: type = type(value)
        subclass, fields = _record_class(kind), structs.astuple(value)
        if not _are_immutable(map(type, fields)):
            return self._record(value)
        result = self._copies[id(value)] = _copy_struct(value)
        if subclass is not kind:
            _set_class(result, subclass)
            LINKS[id(result)] = Link(self._owner, value, fields)
        return result

    def _record(self, value: Any) -> Any:
        kind: type = type(value)
        subclass = _record_class(kind)
        result = self._copies[id(value)] = _blank(subclass, value)
        attributes = attributes_of(value)
        parts = self._each(attributes.values())
        _set_all(result, dict(zip(attributes, parts, strict=True)))
        return result if subclass is kind else self._linked(result, value, parts)

    def _opaque(self, value: Any) -> Any:
        """Copy a value whose parts are unknown. Only one with an encoding can be in the state."""
        kind: type = type(value)
        result = self._copies[id(value)] = self._codec.copy(value)
        named = self._codec.registry.encoding(kind)
        if kind in BUILT_IN or (named and not named.encoding.frozen and not isinstance(value, Enum)):
            with suppress(TypeError):  # An extension may allow no subclass.
                result = self._copies[id(value)] = _as_instance_of(_opaque_class(kind), result)
                LINKS[id(result)] = Link(self._owner, value)
        return result


_Rule = Callable[[Fetcher, Any], Any]
_RULES: dict[type, _Rule] = {
    **dict.fromkeys((set, deque), Fetcher.collection),
    **dict.fromkeys((OrderedDict, Counter, defaultdict), Fetcher.mapping),
    **dict.fromkeys((tuple, frozenset), Fetcher.immutable),
    list: Fetcher.plain_list,
    dict: Fetcher.plain_dict,
    bytearray: Fetcher.byte_array,
}


def parts_of(item: Any) -> Collection[Any]:
    """Return what a container or a record holds."""
    if isinstance(item, dict):
        return [*item, *item.values()]
    return item if isinstance(item, list | set | deque | bytearray) else attributes_of(item).values()


def marks_of(parts: Collection[Any]) -> Sized:
    """Return something that differs once the parts do. It keeps no tracked value alive."""
    if isinstance(parts, bytearray):
        return bytes(parts)
    return tuple([each if type(each) in IMMUTABLE else id(each) for each in parts])


def without_tracking(registry: Registry, value: Any) -> Any:
    """Return a plain copy of a value that was fetched or holds such, and any other value itself."""
    is_tracked = LINKS and not PLAIN_CLASSES.keys().isdisjoint(map(type, Places(registry, value).parts))
    return copy.deepcopy(value) if is_tracked else value


def is_opaque(item: object) -> bool:
    """Return whether any method of a tracked value might change it."""
    return "_comity_opaque" in vars(type(item))


class _Unannounced:
    """As the first base, it keeps a subclass out of the registries that `__init_subclass__` fills."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


@functools.cache
def _record_class(kind: Any) -> type | None:
    """Return the class for a fetched record, or None if it holds more than attributes."""
    is_struct = issubclass(kind, Struct)
    if not is_struct:
        try:
            object.__new__(kind)
        except TypeError:
            return None
    if is_frozen(kind):
        return cast("type", kind)
    namespace = namespace_for(kind, ("__setattr__", "__delattr__")) | {
        "__hash__": kind.__hash__,
        "__copy__": lambda item: copy.copy(_plain_record(item)),
        "__deepcopy__": _deep_copy,
    }
    for name in ("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__"):
        if getattr(kind, name) is not getattr(object, name):  # It may compare the types.
            namespace[name] = _comparison(getattr(kind, name))
    meta = type(kind)
    if is_struct:
        del namespace["__slots__"]
        subclass: type = meta(kind.__name__, (_Unannounced, kind), namespace)
    else:  # The metaclass would declare another model.
        builder: Any = ABCMeta if issubclass(meta, ABCMeta) else type
        subclass = builder.__new__(meta, kind.__name__, (_Unannounced, kind), namespace)
    PLAIN_CLASSES[subclass] = kind
    return subclass


def _has_only_a_dict(kind: type) -> bool:
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
    return not (has_slots or issubclass(kind, Struct)) and inspect.isgetsetdescriptor(
        lookup(kind, "__dict__")
    )


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def method(item: object, other: object) -> Any:
        return compare(_plain_record(item), _plain_record(other) if type(other) is type(item) else other)

    return method


def _blank(kind: Any, like: object) -> Any:
    if not isinstance(like, Struct):
        return object.__new__(kind)
    result = _copy_struct(like)  # The constructor would run `__post_init__` again.
    if kind is not type(like):
        _set_class(result, kind)
    return result


def _set_all(record: Any, attributes: dict[str, Any]) -> None:
    put: Any = structs.force_setattr if isinstance(record, Struct) else object.__setattr__
    for name, each in attributes.items():
        if inspect.isdatadescriptor(
            found := getattr(type(record), name, None)
        ) and not inspect.ismemberdescriptor(found):
            vars(record)[name] = each
        else:
            put(record, name, each)


def _plain_record(item: object) -> Any:
    result = _blank(item.__class__, item)
    _set_all(result, attributes_of(item))
    return result


def _deep_copy(item: object, memo: dict[int, Any] | None = None) -> Any:
    memo = {} if memo is None else memo
    result = memo[id(item)] = _blank(item.__class__, item)
    _set_all(result, copy.deepcopy(attributes_of(item), memo))
    return result


@functools.cache
def _opaque_class(kind: Any) -> type:
    names = [name for name in dir(kind) if name[0] != "_" or name in _OPAQUE_OPERATORS]
    methods = [name for name in names if _is_instance_method(inspect.getattr_static(kind, name))]
    is_crdt = hasattr(kind, "_changes")  # Its other methods, and the values that it hands out, use these.
    namespace = namespace_for(kind, ("_changes", "merge") if is_crdt else (*methods, "__setattr__"))
    subclass: type = type(kind)(kind.__name__, (kind,), namespace | {"_comity_opaque": True})
    PLAIN_CLASSES[subclass] = kind
    return subclass


def _is_instance_method(member: object) -> bool:
    return inspect.isroutine(member) and not isinstance(member, staticmethod | classmethod)


def _as_instance_of(subclass: type, value: Any) -> Any:
    with suppress(TypeError):
        _set_class(value, subclass)
        return value
    factory, args, *rest = value.__reduce_ex__(2)  # An instance of a built-in class cannot change its class.
    if factory is not type(value) or any(rest):
        raise TypeError("it cannot be rebuilt")
    return subclass(*args)
