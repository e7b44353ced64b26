"""Where the parts of a value are. A path is a list of keys, indexes and names of attributes."""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from typing import Any

from comity.blocks.replicated.values.classes import (
    ATOMS,
    SCALARS,
    Registry,
    attributes_of,
    is_model,
    is_record,
)

IMMUTABLE = SCALARS.union(ATOMS)


def has_fields(registry: Registry, kind: type) -> bool:
    """Return whether instances of a class consist of their attributes."""
    if issubclass(kind, Enum | tuple) or registry.stored_encoding(kind):
        return False
    return kind in registry.names or is_record(kind) or is_model(kind)


def steps_from(registry: Registry, value: Any) -> Iterable[tuple[Any, Any]]:
    """Return each step that leads into a value, with the part at its end."""
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, list | tuple | deque):
        return enumerate(list(value))
    if has_fields(registry, value.__class__):
        with suppress(TypeError):
            return attributes_of(value).items()
    return ()


def part_at(value: Any, path: Iterable[Any]) -> Any:
    """Follow a path, and change nothing. Raises `LookupError` if it leads nowhere."""
    for step in path:
        if isinstance(value, dict) and step not in value:
            raise KeyError(step)
        try:
            value = (value if isinstance(value, dict | list | tuple | deque) else attributes_of(value))[step]
        except TypeError:
            raise KeyError(step) from None
    return value


class Places:
    """The parts of `root` at one moment, or with `only`, the parts below that one key or index."""

    def __init__(self, registry: Registry, root: Any, only: tuple[Any, ...] = ()) -> None:
        self._parents: dict[int, tuple[int, Any] | None] = {id(root): None}
        self.parts = values = [root]
        for value in values:  # It grows.
            if only and value is root:
                steps: Iterable[tuple[Any, Any]] = ()
                with suppress(LookupError):
                    steps = [(only[0], part_at(root, only))]
            else:
                steps = steps_from(registry, value)
            for step, part in steps:
                if type(part) not in IMMUTABLE and id(part) not in self._parents:
                    self._parents[id(part)] = id(value), step
                    values.append(part)
                if type(step) not in IMMUTABLE and id(step) not in self._parents:  # A key that may change.
                    self._parents[id(step)] = id(value), step
                    values.append(step)

    def path_of(self, part: object) -> list[Any] | None:
        """Return where a part was, or None."""
        key, path = id(part), []
        if key not in self._parents:
            return None
        while parent := self._parents[key]:
            key, step = parent
            path.append(step)
        return path[::-1]
