"""Measures the nesting of JSON and TOML without recursion, before a recursive parser sees the text."""

import re
from itertools import accumulate
from typing import Any

MAX_DEPTH = 100
TOO_DEEP = f"collections are nested more than {MAX_DEPTH} levels deep"

# Closing quotes are optional, so that an unterminated string is scanned only once.
_JSON_STRING = rb'"[^"\\]*(?:\\.[^"\\]*)*"?'
_TOML_STRING_OR_COMMENT = (
    rb'(?s)"""(?:[^"\\]+|\\.|"(?!""))*"{0,5}'
    rb"|'''.*?(?:'{3,5}|\Z)"
    rb'|"[^"\\\n]*(?:\\.[^"\\\n]*)*"?'
    rb"|'[^'\n]*'?"
    rb"|#[^\n]*"
)
_NOT_BRACKETS = bytes(byte for byte in range(256) if byte not in b"[]{}")


def _has_deep_brackets(code: bytes) -> bool:
    """Return True if brackets nest more than `MAX_DEPTH` levels deep in text without strings or comments."""
    steps = (1 if bracket in b"[{" else -1 for bracket in code.translate(None, _NOT_BRACKETS))
    return any(depth > MAX_DEPTH for depth in accumulate(steps))


def is_json_too_deep(data: bytes) -> bool:
    """Return True if JSON text is nested more than `MAX_DEPTH` levels deep."""
    return _has_deep_brackets(re.sub(_JSON_STRING, b"", data))


def is_toml_too_deep(data: bytes) -> bool:
    """Return True if the brackets or a dotted key of TOML text exceed `MAX_DEPTH` levels.

    A dotted key takes `tomllib` quadratic time and memory.
    """
    code = re.sub(_TOML_STRING_OR_COMMENT, b"", data)
    return _has_deep_brackets(code) or any(
        part.count(b".") > MAX_DEPTH for part in re.split(rb"[=,\n]", code)
    )


def is_value_too_deep(value: Any) -> bool:
    """Return True if the lists and dictionaries of a parsed value exceed `MAX_DEPTH` levels."""
    level = [value]
    for _ in range(MAX_DEPTH):
        collections = (each for each in level if isinstance(each, list | dict))
        level = [item for each in collections for item in (each.values() if isinstance(each, dict) else each)]
        if not level:
            return False
    return any(isinstance(each, list | dict) for each in level)
