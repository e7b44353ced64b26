"""Describes a copy's code, so that other copies can tell which calls it accepts and would run differently."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from types import FunctionType

from msgspec import Struct

from comity.blocks.replicated import inspection
from comity.blocks.replicated.code.reachable import Program
from comity.blocks.replicated.values import Codec, Fields

MAX_DECORATORS = 100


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


def describe(cls: type, codec: Codec, names: Iterable[str]) -> Code:
    """Describe the named methods of `cls` as they are now, also if their module is still being imported."""
    fields = codec.fields()  # This also finds the classes that have been defined since the last time.
    records = [each for _, each in sorted(codec.classes.items())]
    digests = Program(cls, records).digests(sorted(names))
    methods = {name: _method(inspection.lookup(cls, name), digest) for name, digest in digests.items()}
    return Code(inspection.module_name(cls), methods, fields)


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
    # Since Python 3.14, reading the annotations of the original would evaluate them.
    bare = FunctionType(definition.__code__, {}, None, definition.__defaults__, definition.__closure__)
    bare.__kwdefaults__ = definition.__kwdefaults__
    return inspect.signature(bare)
