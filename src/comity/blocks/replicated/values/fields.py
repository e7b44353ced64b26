"""Finds the fields of the user's classes and their defaults."""

import dataclasses
import enum
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, NamedTuple

from comity.blocks.replicated.values.classes import Registry, attributes_of, is_model, is_record
from comity.blocks.replicated.values.constructors import (
    UNKNOWN,
    assigned_names,
    declared_defaults,
    initial_values,
)
from comity.blocks.replicated.values.packing import pack
from comity.units import KIB

Fields = dict[str, dict[str, bytes | None]]
"""Stored class name ("" is the root) -> field or member, in declared order -> its encoded default, if any."""

MAX_DEFAULT_BYTES = 64 * KIB
"""A larger value is not a default, because every copy writes its defaults to the log."""


class Layout(NamedTuple):
    """The fields of one class."""

    defaults: dict[str, bytes | None]
    initial: dict[str, bytes]
    """The defaults that an instance holds itself. It finds the others in its class."""


class Schema:
    """The layouts of a registry's classes. Threads that race compute a layout twice, and keep one."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self._root_defaults: dict[str, bytes | None] | None = None
        self._layouts: dict[type, Layout] = {}
        self._class_count = len(registry.classes)

    def note_initial(self, instance: object) -> None:
        """Take the root's defaults from a new instance."""
        with suppress(TypeError):
            self._root_defaults = self._encode_attributes(instance)
            self._layouts = {}

    def layout(self, kind: type) -> Layout:
        """Return the fields of a class. One that cannot be inspected has none."""
        if self._class_count != len(self.registry.classes):  # A default may need one of the new classes.
            self._layouts, self._class_count = {}, len(self.registry.classes)
        layouts = self._layouts
        if kind not in layouts:
            with suppress(Exception):
                return layouts.setdefault(kind, self._inspect(kind))
            layouts.setdefault(kind, Layout({}, {}))
        return layouts[kind]

    def _inspect(self, kind: type) -> Layout:
        if issubclass(kind, enum.Enum):
            return Layout(dict.fromkeys(kind.__members__), {})
        values = declared_defaults(kind) if is_record(kind) or is_model(kind) else initial_values(kind)
        defaults = {name: self._encode(value)[0] for name, value in values.items()}
        if kind is self.registry.root:
            if self._root_defaults is None:
                with suppress(Exception):
                    self._root_defaults = self._encode_attributes(kind())
            defaults |= self._root_defaults or {}
        initial = {name: default for name, default in defaults.items() if default is not None}
        if dataclasses.is_dataclass(kind) or not is_record(kind):
            for name, value in _class_attributes(kind).items():
                default, mutable = self._encode(value)
                if defaults.get(name) is None:
                    defaults[name] = None if mutable else default
            for name in assigned_names(kind):
                defaults.setdefault(name, None)
        return Layout(defaults, initial)

    def _encode(self, value: object) -> tuple[bytes | None, Collection[int]]:
        """Return a default's bytes if it can be stored, and the IDs of its mutable parts."""
        if value is not UNKNOWN:
            with suppress(Exception):
                data, mutable = pack(self.registry, value, MAX_DEFAULT_BYTES)
                return data if len(data) <= MAX_DEFAULT_BYTES else None, mutable
        return None, []

    def _encode_attributes(self, instance: object) -> dict[str, bytes | None]:
        """Return the defaults in an instance. A copy cannot replace a value that refers to the others."""
        encoded = {name: self._encode(value) for name, value in attributes_of(instance).items()}
        owners: Counter[int] = Counter()
        for _, mutable in encoded.values():
            if id(instance) not in mutable:
                owners.update(iter(mutable))
        return {
            name: None if id(instance) in mutable or any(owners[each] > 1 for each in mutable) else default
            for name, (default, mutable) in encoded.items()
        }


def _class_attributes(kind: type) -> dict[str, Any]:
    """Return the slots of a class, and the values that its instances inherit."""
    found = {}
    for base in reversed(kind.__mro__[:-1]):
        for name, value in list(vars(base).items()):
            if type(value) is MemberDescriptorType:
                found[name] = UNKNOWN
            elif not (name.endswith("__") or callable(value) or hasattr(type(value), "__get__")):
                found[name] = value
    return found
