"""Encodes parts of documents as replies."""

from collections.abc import Iterator
from typing import Any

from comity.formats.resp import array, boolean, integer, mapping
from comity.store.compat.arguments import INTEGER_MAX, syntax_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.types.elements import format_double
from comity.store.types.json import documents, stored
from comity.store.types.json.access import Work

EXPAND, EXPAND1 = b"EXPAND", b"EXPAND1"
"""The values of FORMAT that ask for RESP3 types instead of JSON text: at all levels, or only for scalars."""

FORMATTED_BYTES_PER_VISIT = 8
"""Adding whitespace to this much text counts as visiting one element, unless it holds several values."""

WRONG_FORMAT = b"ERR wrong reply format"
FORMAT_NEEDS_RESP3 = b"ERR FORMAT argument is not supported on RESP2"


def parse_format(words: Iterator[bytes], default: bytes) -> bytes:
    """Read the value of FORMAT. Return it, or b"" for `default`, the command's name for JSON text."""
    word = next(words, None)
    if word is None:
        raise syntax_error()
    if word.upper() not in (default, EXPAND, EXPAND1):
        raise CommandError(WRONG_FORMAT)
    return b"" if word.upper() == default else word.upper()


def number_reply(number: float, protocol: int) -> bytes:
    """Encode a number as an integer if RESP has room for it, and otherwise as a double."""
    if isinstance(number, int) and number <= INTEGER_MAX:
        return integer(number)
    text = format_double(float(number))
    return bulk(text) if protocol == 2 else b",%b\r\n" % text


def _string(work: Work, text: str) -> bytes:
    reply = bulk(text.encode())
    work.add_to_reply(len(reply))
    return reply


def as_nested_arrays(work: Work, value: Any) -> bytes:
    """Encode a value for JSON.RESP, in which an array or object starts with its opening bracket."""
    kind = value.__class__
    if kind is str:
        return _string(work, value)
    if kind is bool:
        return b"+true\r\n" if value else b"+false\r\n"
    if kind is not list and kind is not dict:
        return work.ctx.null if value is None else number_reply(value, work.ctx.protocol)
    work.visit(len(value) if kind is list else 2 * len(value))
    parts = [b"+[\r\n" if kind is list else b"+{\r\n"]
    for each in value:
        parts.append(as_nested_arrays(work, each))
        if kind is dict:
            parts.append(as_nested_arrays(work, value[each]))
    return array(parts)


def expanded(work: Work, value: Any, reply_format: bytes) -> bytes:
    """Encode a value in RESP3 types, for the format `EXPAND` or `EXPAND1`."""
    kind = value.__class__
    if value is None:
        return work.ctx.null
    if kind is bool:
        return boolean(value, 3)
    if kind is int or kind is float:
        return number_reply(value, 3)
    if reply_format == EXPAND1:
        return bulk(work.text(value))
    if kind is str:
        return _string(work, value)
    work.visit(len(value))
    if kind is list:
        return array([expanded(work, each, EXPAND) for each in value])
    return mapping([(_string(work, name), expanded(work, each, EXPAND)) for name, each in value.items()], 3)


def formatted(work: Work, text: bytes, indent: bytes, newline: bytes, space: bytes) -> bytes:
    """Return compact text with the whitespace options of JSON.GET."""
    work.visit(visits := len(text) // FORMATTED_BYTES_PER_VISIT)
    work.visit(max(0, documents.count_values(text) - visits))
    text = documents.render(stored.decode(text), indent, newline, space)
    work.encode(len(text))
    return text
