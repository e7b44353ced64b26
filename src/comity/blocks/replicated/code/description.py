"""Describes a copy's code, so that other copies can tell which calls it accepts and would run differently."""

import dataclasses
import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import PurePath
from types import FunctionType

from msgspec import Struct
from msgspec.structs import replace

from comity.blocks.replicated import inspection
from comity.blocks.replicated.code.reachable import Outline, Program
from comity.blocks.replicated.values import Codec, Fields
from comity.blocks.replicated.values.classes import is_model
from comity.blocks.replicated.values.constructors import declarations

MAX_DECORATORS = 100
_MAIN = ("__main__", "__mp_main__")


class Method(Struct, frozen=True, array_like=True):
    """A method's code and its parameters, without `self`. The defaults accept every call."""

    digest: bytes
    """Covers what the method can run. It differs between versions of Python."""
    positional: tuple[str, ...] = ()
    keywords: tuple[str, ...] = ()
    """The parameters that can be passed by name."""
    required: tuple[str, ...] = ()
    has_var_positional: bool = True
    has_var_keyword: bool = True
    logic: bytes = b""
    """Like `digest`, but it stays when a record gains a field with a constant default. Older logs lack it."""

    def accepts(self, count: int, keywords: tuple[str, ...]) -> bool:
        """Return whether it can be called with `count` positional arguments and these keywords."""
        by_position, by_name = self.positional[:count], set(keywords).intersection(self.keywords)
        return (
            (self.has_var_positional or len(by_position) == count)
            and (self.has_var_keyword or len(by_name) == len(keywords))
            and by_name.isdisjoint(by_position)
            and by_name.union(by_position).issuperset(self.required)
        )


class Code(Struct, frozen=True, array_like=True):
    """What a copy stores in the log about its code."""

    origin: str
    """The module of the class."""
    methods: dict[str, Method]
    fields: Fields
    name: str = ""
    """The qualified name of the class. Older logs lack it, and `script`."""
    script: str = ""
    """The name of its file without the suffix, if that is the main program."""

    def runs_like(self, other: Code, method: str) -> bool:
        """Return whether a method is the same in both, apart from new fields of the records that it uses."""
        ours, theirs = self.methods.get(method), other.methods.get(method)
        if ours is None or theirs is None:
            return False
        if not (ours.logic and theirs.logic):
            return ours.digest == theirs.digest
        matches = (ours.digest == theirs.digest, ours.logic == theirs.logic)
        records = self.fields.keys() & other.fields.keys() - {""}
        return all(matches) or (
            any(matches) and all(_begin_alike(self.fields[each], other.fields[each]) for each in records)
        )

    def is_of_other_class(self, other: Code) -> bool:
        """Return whether the classes have other names or modules. A script may also be imported."""
        if self.name and other.name and self.name != other.name:
            return True
        if self.origin not in _MAIN and other.origin not in _MAIN:
            return self.origin != other.origin
        files = [
            each.script if each.origin in _MAIN else each.origin.split(".")[-1] for each in (self, other)
        ]
        return all(files) and files[0] != files[1]


def _begin_alike(*records: dict[str, bytes | None]) -> bool:
    """Return whether one version of a record has the other's defaults, and at most more at the end."""
    first, second = (
        [(name, default) for name, default in record.items() if default and not name.isupper()]
        for record in records
    )
    return all(ours == theirs for ours, theirs in zip(first, second, strict=False))


def describe(cls: type, codec: Codec, names: Iterable[str]) -> Code:
    """Describe the named methods of `cls` as they are now, also if their module is still being imported."""
    fields = codec.fields()  # This also finds the classes that have been defined since the last time.
    records, ordered = _records(codec), sorted(names)
    digests = Program(cls, records).digests(ordered)
    outlines = {
        id(kind): outline
        for name, kind in sorted(codec.classes.items())
        if name and (outline := _outline(kind, fields.get(name, {})))
    }
    logic = Program(cls, records, outlines).digests(ordered)
    methods = {
        name: replace(_method(inspection.lookup(cls, name), digest), logic=logic[name])
        for name, digest in digests.items()
    }
    origin = inspection.module_name(cls)
    path = inspection.namespace(sys.modules.get(origin)).get("__file__", "") if origin in _MAIN else ""
    script = PurePath(path).stem if type(path) is str and not path.startswith("<") else ""
    return Code(origin, methods, fields, inspection.of_class(cls, "__qualname__"), script)


def source_of_chance(cls: type, codec: Codec, method: str) -> str:
    """Return the name of a clock or a source of randomness that a method can reach, or ""."""
    registry = codec.registry
    given = [*registry.decoded, *(each.encoding.cls for each in registry.encodings.values())]
    return Program(cls, _records(codec)).source_of_chance(method, given)


def _records(codec: Codec) -> list[type]:
    return [each for _, each in sorted(codec.classes.items())]


def _outline(kind: type, defaults: dict[str, bytes | None]) -> Outline | None:
    """Return None unless a class declares its fields."""
    with suppress(Exception):
        declared = list(declarations(kind))
        rest: list[object] = [(name, factory) for name, _, factory in declared if defaults.get(name) is None]
        if is_model(kind):  # It has no generated code, so the other digest misses a changed default.
            rest += defaults.items()
        elif dataclasses.is_dataclass(kind):
            rest.append(repr(inspection.lookup(kind, "__dataclass_params__")))
            rest += [each.name for each in dataclasses.fields(kind) if not each.compare]
        return Outline(tuple(name for name, _, _ in declared), tuple(rest))
    return None


def _method(definition: object, digest: bytes) -> Method:
    signature = _signature(definition)
    if signature is None:
        return Method(digest)
    parameters = list(signature.parameters.values())
    kinds = {each.kind for each in parameters}
    if type(definition) is not staticmethod:
        del parameters[:1]
    named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    return Method(
        digest,
        positional=tuple(each.name for each in named if each.kind is not each.KEYWORD_ONLY),
        keywords=tuple(each.name for each in named if each.kind is not each.POSITIONAL_ONLY),
        required=tuple(each.name for each in named if each.default is each.empty),
        has_var_positional=inspect.Parameter.VAR_POSITIONAL in kinds,
        has_var_keyword=inspect.Parameter.VAR_KEYWORD in kinds,
    )


def _signature(definition: object) -> inspect.Signature | None:
    """Return the signature beneath any decorators, or None if only running a descriptor would tell."""
    for _ in range(MAX_DECORATORS):
        attributes = inspection.attributes(definition)
        if type(declared := attributes.get("__signature__")) is inspect.Signature:
            return declared
        if "__wrapped__" not in attributes:
            break
        definition = attributes["__wrapped__"]
    if type(definition) is not FunctionType:
        return None
    # Reading the annotations of the original would evaluate them.
    bare = FunctionType(definition.__code__, {}, None, definition.__defaults__, definition.__closure__)
    bare.__kwdefaults__ = definition.__kwdefaults__
    return inspect.signature(bare)
