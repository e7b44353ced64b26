"""Encodes arguments and state without pickle, so that decoding restores them exactly.

The encoding is MessagePack. A scalar is itself, and any other value is an array that begins with a tag. Equal
states have equal bytes in every process. Decoding imports nothing and creates only the classes of `Codec`.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import random
import sys
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from decimal import Decimal
from fractions import Fraction
from typing import Any
from uuid import UUID

from msgspec import Struct, msgpack

MAX_DEPTH = 100
"""Deeper values are rejected, because one process could encode them and another run out of stack."""
SCALARS = frozenset({type(None), bool, int, float, str, bytes})

_ATOMS: dict[type, tuple[Callable[[Any], tuple[Any, ...]], Callable[..., Any]]] = {
    complex: (lambda x: (x.real, x.imag), complex),
    range: (lambda x: (x.start, x.stop, x.step), range),
    Decimal: (lambda x: (str(x),), Decimal),
    Fraction: (lambda x: x.as_integer_ratio(), Fraction),
    UUID: (lambda x: (x.hex,), UUID),
    datetime.date: (lambda x: (x.year, x.month, x.day), datetime.date),
    datetime.time: (
        lambda x: (x.fold, x.hour, x.minute, x.second, x.microsecond, x.tzinfo),
        lambda fold, *fields: datetime.time(*fields, fold=fold),
    ),
    datetime.datetime: (lambda x: (x.date(), x.timetz()), datetime.datetime.combine),
    datetime.timedelta: (lambda x: (x.days, x.seconds, x.microseconds), datetime.timedelta),
    datetime.timezone: (lambda x: x.__getinitargs__(), datetime.timezone),
    zoneinfo.ZoneInfo: (lambda x: (x.key,), zoneinfo.ZoneInfo),
}
"""Immutable types -> how to take a value apart, and how to put it together."""
_BUILDERS = {kind.__name__: build for kind, (_, build) in _ATOMS.items()}
_MAPPINGS: dict[str, Any] = {each.__name__: each for each in (dict, OrderedDict, Counter, defaultdict)}
_FACTORIES = (int, float, str, bytes, bool, list, tuple, dict, set, deque, Counter, OrderedDict, Decimal)


class Codec:
    """Encodes built-in values and instances of `root`, of `types`, and of the classes in `root`'s module."""

    def __init__(self, root: type, types: Iterable[type] = ()) -> None:
        self.classes: dict[str, type] = {}
        for each in types:
            if not isinstance(each, type):
                raise TypeError(f"types must contain classes, not {each!r}")
            if self.classes.setdefault(each.__qualname__, each) is not each:
                raise ValueError(f"types has two classes that are named {each.__qualname__}")
        self.classes = {each.__qualname__: each for each in _classes_near(root)} | self.classes
        self.classes[""] = root  # It has no stored name, so it can be renamed.
        self.names = {each: name for name, each in self.classes.items()}

    def encode(self, value: object) -> bytes:
        """Encode a value. Raises `TypeError` if it could not be restored exactly."""
        try:
            try:
                return msgpack.encode(_Packer(self, SCALARS).pack(value))
            except OverflowError:
                return msgpack.encode(_Packer(self, SCALARS - {int}).pack(value))
        except UnicodeEncodeError as error:
            raise TypeError(f"a string is not valid Unicode: {error}") from None

    def decode(self, data: bytes) -> Any:
        """Decode a value. Raises `ValueError` if it is malformed or needs a class that is unknown here."""
        try:
            return _Unpacker(self).unpack(msgpack.decode(data))
        except Exception as error:
            raise ValueError(f"cannot decode a value: {error}") from error


def _classes_near(root: type) -> list[type]:
    """Return the classes in the modules of `root` and its bases that are records or are defined there.

    The classes that are nested in them are included.
    """
    found: list[type] = []
    for base in reversed(root.__mro__):
        if base is not root and base.__module__.partition(".")[0] in sys.stdlib_module_names:
            continue  # Such as `Generic` or `ABC`.
        # A script that `exec` or `runpy` runs is not in `sys.modules`.
        scopes = [getattr(sys.modules.get(base.__module__), "__dict__", {}), vars(base)]
        scopes += [each.__globals__ for each in vars(base).values() if hasattr(each, "__globals__")]
        classes = [each for scope in scopes for each in list(scope.values()) if isinstance(each, type)]
        found += [each for each in classes if each.__module__ == base.__module__ or _is_record(each)]
    for outer in found:  # It grows, so this reaches every depth.
        inner = [each for each in vars(outer).values() if isinstance(each, type)]
        found += [each for each in inner if each.__qualname__ == f"{outer.__qualname__}.{each.__name__}"]
    return found


def _is_record(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or issubclass(kind, enum.Enum | Struct) or _is_named_tuple(kind)


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def _is_frozen(kind: Any) -> bool:
    """Return whether instances are immutable and compare by value, so that their identity does not matter."""
    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    return bool(options and options.frozen and options.eq)


def _attributes(value: object) -> dict[str, Any]:
    kind = type(value)
    if isinstance(value, Struct):
        return {name: getattr(value, name) for name in value.__struct_fields__}
    try:
        object.__new__(kind)
    except TypeError:
        raise TypeError(f"{kind.__qualname__} extends a built-in type; keep that in an attribute") from None
    state: Any = object.__getstate__(value)  # None, the `__dict__`, or that and the slots.
    attributes, slots = state if isinstance(state, tuple) else (state, None)
    return {**(slots or {}), **(attributes or {})}


class _Packer:
    """Turns one value into arrays and scalars. A mutable value that occurs again becomes a reference."""

    def __init__(self, codec: Codec, scalars: frozenset[type]) -> None:
        self._codec = codec
        self._scalars = scalars
        self._numbers: dict[int, int] = {}
        self._depth = 0

    def pack(self, value: Any) -> Any:
        kind = type(value)
        if kind in self._scalars:
            return value
        if kind is int:
            return value if -(1 << 63) <= value < 1 << 64 else ["int", hex(value)]
        if id(value) in self._numbers:
            return ["ref", self._numbers[id(value)]]
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise TypeError(f"a value is nested more than {MAX_DEPTH} levels deep")
        packed = self._immutable(value, kind)
        if packed is None:
            self._numbers[id(value)] = len(self._numbers)
            packed = self._mutable(value, kind)
        self._depth -= 1
        return packed

    def _each(self, values: Collection[Any]) -> list[Any]:
        if self._scalars.issuperset(map(type, values)):
            return list(values)
        return list(map(self.pack, values))

    def _immutable(self, value: Any, kind: type) -> list[Any] | None:
        if kind is tuple:
            return ["tuple", self._each(value)]
        if kind is frozenset:
            return ["frozenset", self._sorted(value)]
        if kind in _ATOMS:
            return [kind.__name__, self._each(_ATOMS[kind][0](value))]
        if kind not in self._codec.names:
            return None
        name = self._codec.names[kind]
        if isinstance(value, enum.Enum):
            return ["enum", name, value.value if isinstance(value, enum.Flag) else value.name]
        if _is_named_tuple(kind):
            return ["namedtuple", name, self._each(value)]
        return ["frozen", name, *self._fields(value)] if _is_frozen(kind) else None

    def _mutable(self, value: Any, kind: type) -> list[Any]:
        if kind is list:
            return ["list", self._each(value)]
        if kind is _MAPPINGS.get(kind.__name__):
            factory = [self._factory(value.default_factory)] if kind is defaultdict else []
            return [kind.__name__, self._each(value.keys()), self._each(value.values()), *factory]
        if kind is set:
            return ["set", self._sorted(value)]
        if kind is deque:
            return ["deque", self._each(value), value.maxlen]
        if kind is bytearray:
            return ["bytearray", bytes(value)]
        if kind is random.Random:
            return ["Random", self.pack(value.getstate())]
        if kind in self._codec.names:
            return ["object", self._codec.names[kind], *self._fields(value)]
        raise TypeError(
            f"a value of type {kind.__qualname__} cannot be replicated; if it is a class of yours, pass it "
            "in `types`"
        )

    def _fields(self, value: object) -> tuple[list[str], list[Any]]:
        attributes, packed = _attributes(value), []
        for name, each in attributes.items():
            try:
                packed.append(self.pack(each))
            except TypeError as error:
                if self._depth > MAX_DEPTH:
                    raise
                raise TypeError(f"{type(value).__qualname__}.{name}: {error}") from None
        return list(attributes), packed

    def _sorted(self, values: Collection[Any]) -> list[Any]:
        """Pack a set in an order that does not depend on the process's hash seed."""
        mutable_count = len(self._numbers)
        packed = sorted(self._each(values), key=msgpack.encode)
        if len(self._numbers) != mutable_count:
            raise TypeError("a set contains mutable objects, which have no fixed order; use a dict or a list")
        return packed

    def _factory(self, factory: Any) -> str | None:
        if factory in _FACTORIES:
            return f"<{factory.__name__}>"
        if factory is not None and factory not in self._codec.names:
            raise TypeError(f"the factory of a defaultdict must be a class such as list, not {factory!r}")
        return self._codec.names.get(factory)


class _Unpacker:
    """Reverses `_Packer`. It numbers the mutable values in the same order, each before its contents."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._mutable: list[Any] = []

    def unpack(self, packed: Any) -> Any:
        if type(packed) is not list:
            return packed
        match packed:
            case ["tuple", items]:
                return tuple(self._each(items))
            case ["ref", number]:
                return self._mutable[number]
            case ["int", digits]:
                return int(digits, 16)
            case ["frozenset", items]:
                return frozenset(self._each(items))
            case ["enum", name, member]:
                kind = self._class(name, lambda each: issubclass(each, enum.Enum))
                return kind[member] if type(member) is str else kind(member)
            case ["namedtuple", name, items]:
                return self._class(name, _is_named_tuple)._make(self._each(items))
            case ["frozen" | "object" as tag, name, names, items]:
                return self._instance(self._class(name), names, items, is_mutable=tag == "object")
            case [tag, parts] if tag in _BUILDERS:
                return _BUILDERS[tag](*self._each(parts))
        return self._container(packed)

    def _container(self, packed: list[Any]) -> Any:
        match packed:
            case ["list", items]:
                value = self._number([])
                value.extend(self._each(items))
            case [tag, keys, items, *factory] if tag in _MAPPINGS:
                value = self._number(_MAPPINGS[tag](*map(self._factory, factory)))
                for key, each in zip(self._each(keys), self._each(items), strict=True):
                    value[key] = each
            case ["set", items]:
                value = self._number(set())
                value.update(self._each(items))
            case ["deque", items, max_length]:
                value = self._number(deque(maxlen=max_length))
                value.extend(self._each(items))
            case ["bytearray", bytes(data)]:
                value = self._number(bytearray(data))
            case ["Random", state]:
                value = self._number(random.Random(0))
                value.setstate(self.unpack(state))
            case _:
                raise ValueError(f"unknown tag {packed[:1]}")
        return value

    def _each(self, items: list[Any]) -> list[Any]:
        return list(map(self.unpack, items)) if list in map(type, items) else items

    def _number(self, value: object) -> Any:
        self._mutable.append(value)
        return value

    def _class(self, name: str, fits: Callable[[type], bool] = bool) -> Any:
        kind = self._codec.classes.get(name)
        if kind is None or not fits(kind):
            raise ValueError(f"the class {name} is unknown in this process; pass it in `types`")
        return kind

    def _factory(self, name: str | None) -> Any:
        built_in = {f"<{each.__name__}>": each for each in _FACTORIES}
        return None if name is None else built_in.get(name) or self._class(name)

    def _instance(self, kind: Any, names: list[str], items: list[Any], *, is_mutable: bool) -> Any:
        if issubclass(kind, Struct):  # It exists only once its fields do, so it cannot contain itself.
            number = len(self._mutable)
            self._mutable += [None] * is_mutable
            value = kind(**dict(zip(names, self._each(items), strict=True)))
            self._mutable[number : number + is_mutable] = [value] * is_mutable
            return value
        value = object.__new__(kind)
        if is_mutable:
            self._number(value)
        for name, each in zip(names, self._each(items), strict=True):
            object.__setattr__(value, name, each)
        return value
