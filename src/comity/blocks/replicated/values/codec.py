"""Encodes arguments and state without pickle, so that decoding restores them exactly.

The encoding is MessagePack. A scalar is itself, and any other value is an array that begins with a tag. Equal
states have equal bytes in every process. Decoding creates only the classes of `Codec` and `common_types`.
"""

import copy
import enum
from contextlib import suppress
from typing import Any

from comity.blocks.replicated.values.classes import Registry, Types
from comity.blocks.replicated.values.fields import Fields, Schema
from comity.blocks.replicated.values.packing import pack
from comity.blocks.replicated.values.trees import Tree, split
from comity.blocks.replicated.values.unpacking import UnknownClassError, unpack


class Codec:
    """Encodes built-in values and instances of `root`, of `types`, and of the classes in `root`'s module.

    If `types` is a mapping, its keys are the names under which the classes are stored. Thread-safe.
    """

    def __init__(self, root: type, types: Types = ()) -> None:
        self.registry = Registry(root, types)
        self.schema = Schema(self.registry)

    @property
    def classes(self) -> dict[str, type]:
        """Stored name -> class, for the classes found so far."""
        return self.registry.classes

    @property
    def names(self) -> dict[type, str]:
        """Class -> stored name, for the classes found so far."""
        return self.registry.names

    def note_initial(self, instance: object) -> None:
        """Take the root's defaults from a new instance. Without one, the codec calls `root()` itself."""
        self.schema.note_initial(instance)

    def fields(self) -> Fields:
        """Describe every class that is defined by now, and name the user's encodings."""
        self.registry.refresh()
        fields = {name: dict(self.schema.layout(kind).defaults) for kind, name in self.names.items()}
        return fields | {name: {} for name in self.registry.encodings}

    def encode(self, value: object) -> bytes:
        """Encode a value. Raises `TypeError` if it could not be restored exactly."""
        return pack(self.registry, value)[0]

    def decode(self, data: bytes, written: Fields | None = None) -> Any:
        """Decode a value. Raises `ValueError` if it is malformed or does not fit the classes here.

        `written` is the writer's `fields()`, or empty if those are unknown. With it, new fields get their
        defaults, and fields that are unknown here are dropped if they have the writer's default. One that
        is in use does not fit, and neither does a class that has both lost and gained a field.
        """
        try:
            return unpack(self.schema, data, written)
        except Exception as error:
            kind = UnknownClassError if isinstance(error, UnknownClassError) else ValueError
            raise kind(f"cannot decode a value: {error}") from error

    def copy(self, value: Any) -> Any:
        """Return a deep copy, also of a value that only its encoding can copy. It may raise any exception."""
        try:
            return copy.deepcopy(value)
        except Exception:
            with suppress(TypeError, ValueError):
                return self.decode(self.encode(value))
            raise

    def lacks(self, encoded: bytes, theirs: Fields) -> str:
        """Return what a copy with `theirs` lacks for a result of `encode`, or "" if it lacks nothing."""
        tree = Tree(encoded)
        nodes, seen = [tree.root], set()
        while nodes:
            node = tree.resolve(nodes.pop())
            if type(node) is not list or id(node) in seen:
                continue
            seen.add(id(node))
            match node:
                case ["object" | "frozen" | "namedtuple" | "enum", name, *_] | [
                    "defaultdict",
                    _,
                    _,
                    name,
                ] if name in self.classes and name not in theirs:
                    return f"the class {name or self.classes[name].__qualname__}"
                case ["value" | "encoded", _, name] if name in self.registry.encodings and name not in theirs:
                    return f"the Encoding of {name.strip('<>')}"
                case ["enum", name, stored]:
                    for member in _members(self.classes[name], stored):
                        if member not in theirs[name]:
                            return f"the member {name}.{member}"
                case ["object" | "frozen" | "namedtuple", name, *names, items]:
                    ours = self.schema.layout(self.classes[name]).defaults
                    for field, item in zip(names[0] if names else ours, items, strict=True):
                        if field in theirs[name] or field not in ours:  # Other code may add attributes.
                            nodes.append(item)
                        elif not tree.is_default(item, ours[field]):
                            return f"the field {name or self.classes[name].__qualname__}.{field}"
                case _:
                    nodes += split(node)[1]
        return ""


def _members(kind: type, stored: Any) -> list[Any]:
    """Return the names of the members that make up a stored value of an enum."""
    return [each.name for each in kind if each.value & stored] if issubclass(kind, enum.Flag) else [stored]
