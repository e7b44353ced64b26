"""Copies a state quickly, so that another thread can encode it while calls change the original.

The copy shares strings and other immutable values with the original, so it is much smaller than an unpickled
one. It is built in the decoder's order, so its existence shows that the decoder could build it too.
"""

import datetime
import gc
import inspect
import random
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from types import MemberDescriptorType
from typing import Any
from zoneinfo import ZoneInfo

from msgspec import Struct, structs

from comity.blocks.replicated.inspection import lookup
from comity.blocks.replicated.values.classes import ATOMS, MAPPINGS, SCALARS, Registry, attributes_of
from comity.blocks.replicated.values.packing import tag_of

_SHARED = SCALARS.union(ATOMS) - {datetime.datetime, datetime.time, ZoneInfo}
_are_shared = _SHARED.issuperset
_new, _set_attribute = object.__new__, object.__setattr__

type _Rule = Callable[[_Cloner, Any], Any]


def clone(registry: Registry, value: object) -> tuple[Any, Collection[Any]]:
    """Return a copy with the same encoding, and those of its parts that decoding might not restore.

    Raises any exception if the copy would not be exact.
    """
    cloner = _Cloner(registry)
    if was_collecting := gc.isenabled():
        gc.disable()  # The new objects would trigger several full collections that free nothing.
    try:
        (copy,) = cloner.each([value])
    finally:
        if was_collecting:
            gc.enable()
    return copy, cloner.doubtful.values() if cloner.are_doubts_local else [copy]


class _Cloner:
    """Copies one value. Calls wait for it, so a collection of immutable values is copied in one step."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._rules = dict(_BUILT_IN)
        self._copies: dict[int, Any] = {}
        """The ID of a mutable value -> its copy."""
        self._open_structs: set[int] = set()
        self._plain_names: defaultdict[type, set[str]] = defaultdict(set)
        self._mutable: set[type] = set()
        self.doubtful: dict[int, Any] = {}
        self.are_doubts_local = True
        """Whether each doubtful part can be checked without the rest."""

    def each(self, values: Collection[Any]) -> list[Any]:
        return [value if type(value) in _SHARED else self.one(value) for value in values]

    def one(self, value: object) -> object:
        if (copy := self._copies.get(id(value))) is not None:
            return copy
        return (self._rules.get(type(value)) or self._rule(type(value)))(self, value)

    def _rule(self, kind: Any) -> _Rule:
        if self._registry.stored_encoding(kind):
            return self._rules.setdefault(kind, _Cloner.encoded)
        if self._registry.is_foreign_zone(kind):
            return self._rules.setdefault(kind, _Cloner.by_name)
        self._registry.name(kind)
        tag = tag_of(kind)
        rule: _Rule
        if tag == "enum":
            rule = _Cloner.by_name
        elif inspect.isfunction(kind.__getattribute__):
            raise TypeError("a class computes its attributes")
        elif tag == "namedtuple":
            if kind._make.__module__ != "collections" or kind.__iter__ is not tuple.__iter__:
                raise TypeError("a named tuple converts its items")
            rule = _Cloner.named_tuple
        elif issubclass(kind, Struct):
            rule = _Cloner.struct
        else:
            has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
            has_dict = inspect.isgetsetdescriptor(lookup(kind, "__dict__"))
            rule = _Cloner.instance if has_dict and not has_slots else _Cloner.slotted
        if tag == "object":
            self._mutable.add(kind)
        return self._rules.setdefault(kind, rule)

    def by_name(self, value: object) -> object:
        return self.doubtful.setdefault(id(value), value)

    def encoded(self, value: object) -> object:
        named = self._registry.encoding(type(value))
        if named and named.encoding.frozen:
            stored = named.encode(value)
            if _are_shared(map(type, stored if type(stored) is tuple else (stored,))):
                return self.by_name(value)
        raise TypeError("only its encoding can copy a value")

    def moment(self, value: datetime.datetime | datetime.time) -> object:
        if type(value.tzinfo) not in _SHARED:
            self.one(value.tzinfo)
        return value

    def plain_tuple(self, value: tuple[Any, ...]) -> object:
        return value if _are_shared(map(type, value)) else tuple(self.each(value))

    def named_tuple(self, value: Any) -> object:
        if _are_shared(map(type, value)) and len(value) == len(value._fields):
            return value
        return value._make(self.each(value))

    def frozen_set(self, value: frozenset[Any]) -> object:
        return value if _are_shared(map(type, value)) else _whole(frozenset(self.each(value)), value)

    def collection(self, value: Any) -> object:
        copy = self._copies[id(value)] = value.copy()
        if type(value) is bytearray or _are_shared(map(type, value)):
            return copy
        copy.clear()
        (copy.update if type(value) is set else copy.extend)(self.each(value))
        return _whole(copy, value)

    def mapping(self, value: Any) -> object:
        copy = self._copies[id(value)] = value.copy()
        if _are_shared(map(type, value)):
            self._replace_values(copy, value)
            return copy
        copy.clear()
        for key, each in zip(self.each(value), self.each(value.values()), strict=True):
            copy[key] = each
        return _whole(copy, value)

    def _replace_values(self, copy: dict[Any, Any], original: dict[Any, Any]) -> None:
        for key, value in original.items():
            if type(value) not in _SHARED:
                copy[key] = self.one(value)

    def generator(self, value: random.Random) -> object:
        copy = self._copies[id(value)] = random.Random(0)
        copy.setstate(value.getstate())
        return copy

    def instance(self, value: object) -> object:
        attributes = value.__dict__.copy()
        copy = self._empty(value, attributes)
        self._replace_values(attributes, value.__dict__)
        _set_attribute(copy, "__dict__", attributes)
        return copy

    def slotted(self, value: object) -> object:
        attributes = attributes_of(value)
        copy = self._empty(value, attributes)
        for name, each in zip(attributes, self.each(attributes.values()), strict=True):
            _set_attribute(copy, name, each)
        return copy

    def _empty(self, value: object, names: Collection[str]) -> object:
        kind = type(value)
        if not self._plain_names[kind].issuperset(names):
            for name in names:
                found = lookup(kind, name)
                is_managed = inspect.isdatadescriptor(found) and type(found) is not MemberDescriptorType
                if is_managed or type(name) is not str:
                    raise TypeError("setting an attribute might not restore it")
            self._plain_names[kind].update(names)
        copy = _new(kind)
        if kind in self._mutable:
            self._copies[id(value)] = copy
        return copy

    def struct(self, value: Struct) -> object:
        if id(value) in self._open_structs:
            raise TypeError("a Struct contains itself")
        copy, fields = lookup(Struct, "__copy__")(value), structs.astuple(value)
        is_flat = _are_shared(map(type, fields))
        if not is_flat:
            self._open_structs.add(id(value))
            for name, each in zip(value.__struct_fields__, self.each(fields), strict=True):
                structs.force_setattr(copy, name, each)
            self._open_structs.remove(id(value))
        if hasattr(type(value), "__post_init__"):  # The decoder runs it again.
            self.doubtful[id(copy)] = copy
            self.are_doubts_local &= is_flat
        if type(value) in self._mutable:
            self._copies[id(value)] = copy
        return copy


def _whole(copy: Collection[Any], original: Collection[Any]) -> object:
    if len(copy) != len(original):
        raise TypeError("keys have become equal")
    return copy


_BUILT_IN: dict[type, _Rule] = {
    tuple: _Cloner.plain_tuple,
    frozenset: _Cloner.frozen_set,
    random.Random: _Cloner.generator,
    ZoneInfo: _Cloner.by_name,
    **dict.fromkeys((datetime.datetime, datetime.time), _Cloner.moment),
    **dict.fromkeys((list, set, deque, bytearray), _Cloner.collection),
    **dict.fromkeys(MAPPINGS.values(), _Cloner.mapping),
}
