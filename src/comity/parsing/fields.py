"""Reads the value of a named setting. Its name gives the unit, as in `election_ns` or `cache_bytes`."""

from collections.abc import Mapping
from contextlib import suppress
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec

from comity.parsing.scalars import (
    InvalidValueError,
    parse_boolean,
    parse_duration,
    parse_size,
    parse_whole_duration,
)

_DURATION_UNIT_BY_SUFFIX = {"ns": "ns", "us": "us", "ms": "ms", "s": "s", "seconds": "s"}


def parse_field(name: str, kind: Any, value: Any) -> Any:
    """Parse a string given for a boolean, size or duration setting of the type `kind`.

    Return any other value unchanged, including "null" for an optional setting. Raise `InvalidValueError` if
    the string is malformed. The caller checks types and ranges.
    """
    if not isinstance(value, str):
        return value
    kinds = _alternatives(kind)
    if NoneType in kinds and value.lower() == "null":
        return value
    kinds -= {NoneType}
    if kinds == {bool}:
        return parse_boolean(value)
    _, underscore, suffix = name.rpartition("_")
    unit = _DURATION_UNIT_BY_SUFFIX.get(suffix)
    if not underscore or not kinds <= {int, float} or (unit is None and suffix != "bytes"):
        return value
    with suppress(ValueError):  # A bare number may be negative.
        return float(value) if float in kinds else int(value)
    if unit is None:
        return parse_size(value)
    return float(parse_duration(value, unit)) if float in kinds else parse_whole_duration(value, unit)


def parse_fields(values: Mapping[str, Any], struct: type[msgspec.Struct]) -> dict[str, Any]:
    """Apply `parse_field` to the values for a struct's fields. Raise a `ValueError` that names the field."""
    parsed = dict(values)
    for field in msgspec.structs.fields(struct):
        if field.name in values:
            try:
                parsed[field.name] = parse_field(field.name, field.type, values[field.name])
            except InvalidValueError as error:
                raise ValueError(error.about(field.name)) from None
    return parsed


def _alternatives(kind: Any) -> set[Any]:
    """Return the types in a union, without their annotations."""
    if get_origin(kind) is Annotated:
        return _alternatives(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return {each for member in get_args(kind) for each in _alternatives(member)}
    return {kind}
