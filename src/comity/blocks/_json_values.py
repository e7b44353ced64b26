"""JSON values as bytes, such as those in a CRDT's cells.

A string is its UTF-8. Any other value is `MARKER`, which no UTF-8 contains, and then its JSON text.
"""

import json
import math
from typing import Any

MARKER = b"\xff"
MAX_DEPTH = 100


def encode(name: str, value: object) -> bytes:
    """Encode the argument `name`, or raise an error if `decode` would not return an equal value."""
    return _dump(_checked(name, value, MAX_DEPTH, normalize=False))


def identity(name: str, value: object) -> bytes:
    """Like `encode`, but values that Python holds equal, such as 1, 1.0 and True, have the same bytes."""
    return _dump(_checked(name, value, MAX_DEPTH, normalize=True))


def decode(data: bytes) -> Any:
    """Return a new copy of an encoded value."""
    return json.loads(data[1:].decode()) if data.startswith(MARKER) else data.decode()


def hashable(value: Any) -> Any:
    """Return an equal value that can be an element of a `frozenset`."""
    if isinstance(value, list):
        return _HashableList(value)
    return _HashableDict(value) if isinstance(value, dict) else value


class _HashableList(list[Any]):
    def __hash__(self) -> int:  # type: ignore[override]
        return hash(identity("element", self))


class _HashableDict(dict[str, Any]):
    def __hash__(self) -> int:  # type: ignore[override]
        return hash(identity("element", self))


def _dump(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    return MARKER + json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def _checked(name: str, value: object, depth: int, normalize: bool) -> object:
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, int | float):
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError(f"{name} must be a JSON value, which cannot hold {value}")
        return int(value) if normalize and value == int(value) else value
    if depth == 0:
        raise ValueError(f"{name} contains itself, or is nested more than {MAX_DEPTH} levels deep")
    if isinstance(value, list):
        return [_checked(name, each, depth - 1, normalize) for each in value]
    if isinstance(value, dict):
        if not all(isinstance(key, str) for key in value):
            # A `VectorTime` equals what JSON makes of it, unlike a plain dict with other keys.
            as_json = {str(key): each for key, each in value.items()}
            if value != as_json:
                raise TypeError(f"{name} must be a JSON value, in which a dict has only strings as keys")
            return _checked(name, as_json, depth, normalize)
        keys = sorted(value) if normalize else value
        return {key: _checked(name, value[key], depth - 1, normalize) for key in keys}
    raise TypeError(
        f"{name} must be a JSON value (str, int, float, bool, None, list or dict), not {type(value).__name__}"
    )
