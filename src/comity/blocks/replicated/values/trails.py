"""Notices whether a read has changed the parts of a state that it can reach, at a bounded cost.

The trail follows the attributes that the read's code names. In a large container, it follows the keys among
the arguments, the constants and the values found on the way, or else the two ends.
"""

import dis
import inspect
from collections import defaultdict, deque
from collections.abc import Iterable
from itertools import islice
from operator import is_
from types import CodeType
from typing import Any, NamedTuple

from comity.blocks.replicated.inspection import lookup
from comity.blocks.replicated.values.classes import MAPPINGS, Registry, attributes_of
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.places import IMMUTABLE, has_fields

_CONTAINERS = frozenset({list, deque, set, tuple, bytearray, *MAPPINGS.values()})
_MAX_VISITS = 12
_MAX_THOROUGH_VISITS = 256
_MAX_KEYS = 8
_SMALL = 32
"""A container up to this length is compared whole."""


class Reach(NamedTuple):
    """What the code of a read mentions."""

    names: frozenset[str]
    constants: tuple[Any, ...]
    assigns: bool
    """Whether the read itself assigns an attribute. Few do, so the trail may then cost more."""


def reach_of(registry: Registry, name: str) -> Reach | None:
    """Return the names and constants in a member of the root, and in the functions and members it names.

    Return None if the member is no code.
    """
    names, classes = {name}, list(registry.names)
    constants: dict[Any, None] = {}
    seen: set[object] = set()
    pending: list[Any] = [lookup(registry.root, name), lookup(registry.root, "__getattr__")]
    for member in pending:  # It grows.
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if inspect.isfunction(function) and function not in seen:
            seen.add(function)
            pending.append(getattr(function, "__wrapped__", None))
            codes = [function.__code__]
            for code in codes:  # It grows.
                codes += [each for each in code.co_consts if isinstance(each, CodeType)]
                found = [each for each in code.co_consts if type(each) in (str, int)]
                constants |= dict.fromkeys(each for each in found if each != function.__doc__)
                for each in {*code.co_names, *(each for each in found if type(each) is str)} - names:
                    names.add(each)
                    pending += [vars(base).get(each) for kind in classes for base in kind.__mro__]
                    pending += filter(inspect.isfunction, [function.__globals__.get(each)])
    own = getattr(pending[0], "fget", pending[0])
    assigns = inspect.isfunction(own) and any(
        step.opname == "STORE_ATTR" for step in dis.get_instructions(own)
    )
    return Reach(frozenset(names), tuple(constants)[:_MAX_KEYS], assigns) if seen else None


class Trail:
    """The parts of a state before one read."""

    def __init__(self, codec: Codec, state: object, reach: Reach, args: Iterable[Any]) -> None:
        self._codec, registry = codec, codec.registry
        self._visits: list[tuple[Any, int, tuple[Any, ...], list[Any]]] = []
        """Each container or record, its length, the keys that were followed, and the parts."""
        keys = (*[each for each in args if type(each) in IMMUTABLE or _is_flat(each)], *reach.constants)
        values: list[Any] = [state]
        seen = {id(state)}
        for value in islice(values, _MAX_THOROUGH_VISITS if reach.assigns else _MAX_VISITS):  # It grows.
            if type(value) in _CONTAINERS:
                near = _under(value, keys)
                parts = _sample(value, keys)
                self._visits.append((value, len(value), keys, parts))
                if reach.assigns:
                    near += parts
                elif not near:
                    near = parts[:1] + parts[-1:]
                elif type(near[0]) in (str, int):  # As from an index of names.
                    keys += (near[0],)
            elif type(value) is registry.root or has_fields(registry, type(value)):
                attributes = _attributes(value)
                self._visits.append((value, -1, (), [*attributes.values()]))
                near = [attributes[name] for name in attributes if name in reach.names]
            else:
                continue
            for each in near:
                if type(each) not in IMMUTABLE and id(each) not in seen:
                    seen.add(id(each))
                    values.append(each)

    def remove_defaults(self) -> list[Any]:
        """Remove what lookups of missing keys have added to a `defaultdict`, and return those values."""
        removed = []
        for value, size, _, _ in self._visits:
            while type(value) is defaultdict and len(value) > size and self._ends_with_default(value):
                removed.append(value.popitem()[1])
        return removed

    def _ends_with_default(self, mapping: Any) -> bool:
        try:
            last, encode = next(reversed(mapping.values())), self._codec.encode
            return encode(last) == encode(mapping.default_factory())
        except Exception:  # noqa: BLE001  # The factory is the user's.
            return False

    def has_changed(self) -> bool:
        """Return True if the state is certainly not as it was."""
        for value, size, keys, parts in self._visits:
            now = list(_attributes(value).values()) if size < 0 else _sample(value, keys)
            if len(now) != len(parts) or not all(map(is_, now, parts)) or 0 <= size != len(value):
                return True
        return False


def _is_flat(value: object) -> bool:
    return type(value) is tuple and IMMUTABLE.issuperset(map(type, value))


def _attributes(value: object) -> dict[str, Any]:
    return attributes_of(value) if hasattr(type(value), "__slots__") else vars(value)


def _under(value: Any, keys: tuple[Any, ...]) -> list[Any]:
    if isinstance(value, dict):
        return [value[key] for key in keys if key in value]
    if isinstance(value, list | tuple):
        return [value[key] for key in keys if type(key) is int and -len(value) <= key < len(value)]
    return []


def _sample(value: Any, keys: tuple[Any, ...]) -> list[Any]:
    parts = value.values() if isinstance(value, dict) else value
    if len(value) <= _SMALL:
        return list(parts)
    if isinstance(value, set):
        return []
    return [next(iter(parts)), *_under(value, keys), next(reversed(parts))]
