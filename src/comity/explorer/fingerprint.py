"""Fingerprints a core's state by hashing its whole object graph, without cooperation from the core."""

import marshal
from collections import deque
from collections.abc import Iterable
from enum import Enum
from hashlib import blake2b
from types import FunctionType, MethodType, ModuleType
from typing import Any

import msgspec

from comity.explorer.model import Unexplorable
from comity.replica import CoreContext
from comity.replica.report import DebugTrail

ATOMIC_TYPES = frozenset({int, bool, float, str, bytes, type(None)})
IGNORED_TYPES = (DebugTrail, CoreContext, msgspec.msgpack.Encoder, msgspec.msgpack.Decoder)
"""Types whose contents are left out of fingerprints, because they are diagnostic or constant."""


class Fingerprints:
    """Computes state fingerprints. Only fingerprints from the same instance are comparable."""

    def __init__(self) -> None:
        self.object_ids: dict[object, int] = {}
        """IDs assigned to classes, functions, modules and enum members."""

    def digest_of(self, root: object) -> bytes:
        """Return a 128-bit digest of everything reachable from `root`, except the contents of
        `IGNORED_TYPES`.

        The digest depends on dict and set iteration order, and on aliasing between mutable objects.
        """
        names, met = self.object_ids, dict[int, tuple[int, object]]()

        def plain(value: Any) -> list[Any]:
            """Convert a value to nested lists of atomic values. A mutable object that was met before becomes
            a back reference.
            """
            kind = type(value)
            parts: Iterable[Any]
            if kind is tuple or kind is frozenset:
                parts = value
            elif kind is MethodType:
                parts = (names.setdefault(value.__func__, len(names)), value.__self__)
            elif isinstance(value, (type, Enum, ModuleType)):
                parts = (names.setdefault(value, len(names)),)
            elif isinstance(value, IGNORED_TYPES):
                parts = ()
            elif isinstance(value, msgspec.Struct) and value.__struct_config__.frozen:
                parts = msgspec.structs.astuple(value)
            elif id(value) in met:
                return [-1, met[id(value)][0]]
            else:
                met[id(value)] = (len(met), value)  # Keep a reference, so that the object's id is not reused.
                parts = self._referenced_values(value)
            number = names.setdefault(kind, len(names))
            return [number, *[each if type(each) in ATOMIC_TYPES else plain(each) for each in parts]]

        # Later versions of the format also record which equal values are the same object.
        return blake2b(marshal.dumps(plain(root), 2), digest_size=16).digest()

    def _referenced_values(self, value: Any) -> Iterable[Any]:
        kind = type(value)
        if kind is dict:
            return (*value, *value.values())
        if kind in (list, set, deque):
            return tuple(value)
        if kind is FunctionType:
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            code = self.object_ids.setdefault(value.__code__, len(self.object_ids))
            return (code, value.__defaults__, value.__kwdefaults__, *cells)
        try:
            recipe = value.__reduce_ex__(4)
        except TypeError:
            raise Unexplorable(
                f"the core holds a {kind.__name__}, whose state cannot be hashed: store only plain "
                "data in a core"
            ) from None
        if isinstance(recipe, str):
            return (repr(value),)
        return (*recipe[1:3], *[items and tuple(items) for items in recipe[3:5]])
