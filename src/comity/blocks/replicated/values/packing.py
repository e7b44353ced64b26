"""Turns a value into MessagePack: a scalar is itself, and any other value is an array with a tag first."""

import datetime
import enum
import heapq
import random
import sys
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Any

from msgspec import Raw, msgpack

from comity.blocks.replicated.encodings import NamedEncoding
from comity.blocks.replicated.values.classes import (
    ATOMS,
    MUTABLE,
    SCALARS,
    Registry,
    attributes_of,
    is_frozen,
    is_named_tuple,
)
from comity.blocks.replicated.values.common_types import fixed_zone

MAX_DEPTH = 100
"""Deeper values are rejected, because one process could encode them and another run out of stack."""
TOO_DEEP = f"a value is nested more than {MAX_DEPTH} levels deep"
UNORDERED = "a set contains mutable objects, which have no fixed order; use a dict, a list or frozen types"
CHUNK = 1024
"""The most values in one call of C code, during which no other thread runs."""

_SHORT_ARRAY = 15
_encode = msgpack.Encoder().encode


def pack(registry: Registry, value: object, limit: int = sys.maxsize) -> tuple[bytes, Collection[int]]:
    """Return a value's bytes and the IDs of its mutable parts.

    Raises `TypeError` if it could not be restored exactly, or its collections have over `limit` items.
    """
    try:
        try:
            packer = _Packer(registry, SCALARS, limit)
            return _encode(packer.pack(value)), packer.numbers
        except OverflowError:
            packer = _Packer(registry, SCALARS - {int}, limit)
            return _encode(packer.pack(value)), packer.numbers
    except UnicodeEncodeError as error:
        raise TypeError(f"a string is not valid Unicode: {error}") from None


def chunks(values: Iterable[Any], size: int = CHUNK) -> Iterator[list[Any]]:
    """Yield lists of at most `size` values."""
    rest = iter(values)
    while chunk := list(islice(rest, size)):
        yield chunk


def _array_header(length: int) -> bytes:
    if length <= _SHORT_ARRAY:
        return bytes([0x90 | length])
    return b"\xdc" + length.to_bytes(2) if length < 1 << 16 else b"\xdd" + length.to_bytes(4)


class _Numbers(dict[int, int]):
    """The ID of a mutable value -> its number."""

    def __init__(self) -> None:
        self.temporaries: list[object] = []
        """What encodings have returned, which keeps those IDs in use."""


class _Packer:
    """Turns one value into arrays and scalars. A mutable value that occurs again becomes a reference.

    Long arrays become bytes at once, so that a large state never exists as a second tree of objects.
    """

    def __init__(self, registry: Registry, scalars: frozenset[type], limit: int) -> None:
        self._registry = registry
        self._scalars = scalars
        self._items_left = limit
        self._headers: dict[type, tuple[str, str]] = {}
        self._depth = 0
        self.numbers = _Numbers()

    def pack(self, value: Any) -> Any:
        kind = type(value)
        if kind in self._scalars:
            return value
        if kind is int:
            return value if -(1 << 63) <= value < 1 << 64 else ["int", hex(value)]
        if id(value) in self.numbers:
            return ["ref", self.numbers[id(value)]]
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise TypeError(TOO_DEEP)
        if kind in MUTABLE:
            self.numbers[id(value)] = len(self.numbers)
            packed = self._container(value, kind)
        elif kind is tuple:
            packed = ["tuple", self._each(value)]
        elif kind is frozenset:
            packed = ["frozenset", self._sorted(value)]
        elif kind in ATOMS:
            if kind is datetime.datetime and self._registry.is_foreign_zone(type(value.tzinfo)):
                fixed_zone(value.tzinfo, value)
            packed = [kind.__name__, self._each(ATOMS[kind][0](value))]
        else:
            packed = self._instance(value, kind)
        self._depth -= 1
        return packed

    def _each(self, values: Collection[Any]) -> list[Any] | Raw:
        self._count(len(values))
        if len(values) <= _SHORT_ARRAY:
            return list(values if self._scalars.issuperset(map(type, values)) else map(self.pack, values))
        data = bytearray(_array_header(len(values)))
        for chunk in chunks(values):
            if self._scalars.issuperset(map(type, chunk)):
                data += memoryview(_encode(chunk))[len(_array_header(len(chunk))) :]
            else:
                for each in chunk:  # Arrays that lived longer would cause full garbage collections.
                    data += _encode(self.pack(each))
        return Raw(data)

    def _count(self, items: int) -> None:
        self._items_left -= items
        if self._items_left < 0:
            raise TypeError("a value is too large")

    def _sorted(self, values: Collection[Any]) -> Raw:
        """Pack a set in an order that does not depend on the process's hash seed."""
        self._count(len(values))
        mutable_count = len(self.numbers)
        runs = [sorted(map(_encode, map(self.pack, chunk))) for chunk in chunks(values)]
        if len(self.numbers) != mutable_count:
            raise TypeError(UNORDERED)
        data = bytearray(_array_header(len(values)))
        for member in runs[0] if len(runs) == 1 else heapq.merge(*runs):
            data += member
        return Raw(data)

    def _container(self, value: Any, kind: type) -> list[Any]:
        if kind is list:
            return ["list", self._each(value)]
        if kind is set:
            return ["set", self._sorted(value)]
        if kind is deque:
            return ["deque", self._each(value), value.maxlen]
        if kind is bytearray:
            return ["bytearray", bytes(value)]
        if kind is random.Random:
            return ["Random", self.pack(value.getstate())]
        factory = [self._registry.factory_name(value.default_factory)] if kind is defaultdict else []
        return [kind.__name__, self._each(value.keys()), self._each(value.values()), *factory]

    def _encoded(self, value: object, named: NamedEncoding) -> list[Any]:
        if not named.encoding.frozen:
            self.numbers[id(value)] = len(self.numbers)
        self.numbers.temporaries.append(stored := named.encode(value))
        return ["value" if named.encoding.frozen else "encoded", [self.pack(stored)], named.name]

    def _instance(self, value: Any, kind: type) -> list[Any]:
        if kind not in self._headers:
            if named := self._registry.stored_encoding(kind):
                return self._encoded(value, named)
            if self._registry.is_foreign_zone(kind):
                return list(self.pack(fixed_zone(value)))
            self._headers[kind] = tag_of(kind), self._registry.name(kind)
        tag, name = self._headers[kind]
        if tag == "enum":
            return [tag, name, value.value if isinstance(value, enum.Flag) else value.name]
        if tag == "namedtuple":
            return [tag, name, self._each(value)]
        if tag == "object":
            self.numbers[id(value)] = len(self.numbers)
        attributes, packed = attributes_of(value), []
        for field, each in attributes.items():
            try:
                packed.append(each if type(each) in self._scalars else self.pack(each))
            except TypeError as error:
                if self._depth > MAX_DEPTH:
                    raise
                raise TypeError(f"{kind.__qualname__}.{field}: {error}") from None
        return [tag, name, list(attributes), packed]


def tag_of(kind: type) -> str:
    """Return the tag for instances of a user's class."""
    if issubclass(kind, enum.Enum):
        return "enum"
    if is_named_tuple(kind):
        return "namedtuple"
    return "frozen" if is_frozen(kind) else "object"
