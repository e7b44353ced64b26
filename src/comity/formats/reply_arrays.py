"""Splits an encoded RESP array into its encoded elements, or replaces its errors, without decoding it."""

import re
from collections.abc import Callable

_LENGTH_PREFIXED_TYPES = b"$=!"
_VALUES_PER_ENTRY = {ord("*"): 1, ord("~"): 1, ord(">"): 1, ord("%"): 2}
"""The number of values in each entry of an aggregate, by the aggregate's type byte."""
_split_before_strings = re.compile(rb"\r\n(?=[$_])").split


def split_strings(reply: bytes) -> list[bytes]:
    """Return the elements of an array of only bulk strings and nulls, each without its final CRLF. This is
    faster than `split_array`.
    """
    header, *elements = _split_before_strings(reply[:-2])
    if int(header[1:]) != len(elements):  # A string contains what looks like the start of another.
        return [element[:-2] for element in split_array(reply)]
    return elements


def split_array(reply: bytes) -> list[bytes]:
    """Return the elements of a well-formed array reply in RESP2 or RESP3."""
    elements = []
    start = position = reply.index(b"\r\n") + 2
    missing_values = 1
    while position < len(reply):
        kind, line_end = reply[position], reply.index(b"\r\n", position)
        end = line_end + 2
        if kind in _LENGTH_PREFIXED_TYPES:
            if (size := int(reply[position + 1 : line_end])) >= 0:
                end += size + 2
        elif kind in _VALUES_PER_ENTRY:
            missing_values += _VALUES_PER_ENTRY[kind] * max(0, int(reply[position + 1 : line_end]))
        position, missing_values = end, missing_values - 1
        if not missing_values:
            elements.append(reply[start:position])
            start, missing_values = position, 1
    return elements


def texts_in(reply: bytes) -> list[bytes]:
    """Return the strings, and the digits of the integers, in an array reply that has nothing else."""
    return [
        each.partition(b"\r\n")[2][:-2] if each[:1] == b"$" else each[1:-2] for each in split_array(reply)
    ]


def map_errors(change: Callable[[bytes], bytes], reply: bytes) -> bytes:
    """Return a well-formed reply with `change` applied to each error in it, at any depth."""
    parts, start = [], 0
    while (end := reply.find(b"\r\n", start) + 2) > 1:
        if reply[start] in _LENGTH_PREFIXED_TYPES and (size := int(reply[start + 1 : end - 2])) >= 0:
            end += size + 2
        part, start = reply[start:end], end
        parts.append(change(part) if part[:1] == b"-" else part)
    return b"".join(parts)
