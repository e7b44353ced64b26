"""Decodes JSON that a node of another release, or a user's protocol, may have shaped differently."""

import json
from collections.abc import Mapping
from contextlib import suppress
from types import UnionType
from typing import Any, cast, get_args, get_origin

import msgspec

Reply = Mapping[str, Any]
"""A JSON object as a node sent it."""


def decode[T: msgspec.Struct](reply: T | Reply | str | bytes, kind: type[T]) -> T:
    """Return a reply as a `kind`. Unknown fields are ignored, and one of another type counts as missing.

    Raise `ValueError` if the reply is not a JSON object.
    """
    return cast(T, _convert(json.loads(reply) if isinstance(reply, str | bytes) else reply, kind))


def prepare(kind: type[msgspec.Struct]) -> None:
    """Let several threads decode a `kind`. Call it at import.

    msgspec compiles a type when it is first used, and a second thread that meanwhile uses it crashes.
    """
    msgspec.json.Decoder(kind)


def _convert(value: object, kind: Any) -> Any:
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError:
        kind = get_args(kind)[0] if isinstance(kind, UnionType) else kind
        container, parts = get_origin(kind), get_args(kind)
        if kind is int and isinstance(value, float) and abs(value) < 1 << 63:
            return round(value)
        if container is list and isinstance(value, list):
            return [_convert(each, parts[0]) for each in value]
        if container is dict and isinstance(value, Mapping):
            return {_convert(key, parts[0]): _convert(each, parts[1]) for key, each in value.items()}
        if isinstance(value, Mapping) and isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return msgspec.convert(_fitting_fields(value, kind), kind)
        raise


def _fitting_fields(value: Reply, kind: type[msgspec.Struct]) -> dict[str, Any]:
    fitting = {}
    for field in msgspec.structs.fields(kind):
        if field.encode_name in value:
            with suppress(msgspec.ValidationError):
                fitting[field.encode_name] = _convert(value[field.encode_name], field.type)
    return fitting
