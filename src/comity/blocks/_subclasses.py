"""Lets a user's subclass of a released class keep an attribute whose name is now that of a property."""

from typing import Any

_ADDED_PROPERTIES = ("boundaries", "members", "node", "nodes", "servers")


class Subclassable:
    """A base whose added properties are read-only, but only defaults in a user's subclass."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if _is_in_library(cls):
            return
        for name in _ADDED_PROPERTIES:
            found = getattr(cls, name, None)
            if isinstance(found, property) and _is_in_library(found.fget):
                setattr(cls, name, _Default(found))


class _Default:
    """A property that gives way to an instance's attribute, because it has no `__set__`."""

    def __init__(self, read_only: property) -> None:
        self._read_only = read_only

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else self._read_only.__get__(instance, owner)


def _is_in_library(definition: object) -> bool:
    return str(getattr(definition, "__module__", "")).startswith("comity.blocks.")
